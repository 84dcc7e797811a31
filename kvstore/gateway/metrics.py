"""The gateway's Prometheus metrics."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Final

from prometheus_client import CollectorRegistry, ProcessCollector, generate_latest
from prometheus_client.metrics_core import Metric

from kvstore import __version__
from kvstore.gateway.journal import RequestRecord
from kvstore.gateway.registry import Registry
from kvstore.runtime.measures import REQUEST_BOUNDS_S, Histogram
from kvstore.runtime.metrics import Family, Number

_METHODS: Final = frozenset({"GET", "HEAD", "POST", "PUT", "PATCH", "DELETE", "OPTIONS"})


class GatewayMetrics:
    def __init__(self) -> None:
        self._families: list[Family[Number] | Family[Histogram]] = []
        self.requests = self._number(
            "kvgateway_requests_total",
            "Finished requests. problem is the gateway's error code, or empty if a backend answered.",
            "counter",
            ("route", "method", "code", "problem"),
        )
        self.seconds: Family[Histogram] = Family(
            "kvgateway_request_duration_seconds",
            "Seconds from a request's head to the end of its answer.",
            ("route",),
            lambda: Histogram(REQUEST_BOUNDS_S),
            "histogram",
        )
        self._families.append(self.seconds)
        backend, url = ("backend",), ("backend", "url")
        self.running = self._number("kvgateway_backend_requests", "Requests in flight.", "gauge", backend)
        self.shed = self._number(
            "kvgateway_backend_shed_total", "Requests shed for lack of a slot.", "counter", backend
        )
        self.open = self._number("kvgateway_backend_open", "1 while the breaker is open.", "gauge", url)
        self.links = self._number("kvgateway_backend_connections", "Open connections.", "gauge", url)
        self.connections = self._number("kvgateway_http_connections", "Open connections of callers.", "gauge")
        self.dropped = self._number(
            "kvgateway_http_connections_dropped_total", "Callers cut off by a deadline or a cap.", "counter"
        )
        self.refused = self._number(
            "kvgateway_http_refused_total", "Requests that could not be read.", "counter"
        )
        self.certificate_expires = self._number(
            "kvgateway_certificate_expires_seconds",
            "Seconds until the first certificate or authority of this setting expires.",
            "gauge",
            ("setting",),
        )
        self.is_config_good = self._number(
            "kvgateway_config_good", "0 while the configuration file is invalid.", "gauge"
        )
        self.log_lost = self._number(
            "kvgateway_log_lines_lost_total", "Lines that the access log could not write.", "counter"
        )
        self._number("kvgateway_build_info", "Always 1.", "gauge", ("version",)).of(__version__).value = 1

    def _number(self, name: str, help_text: str, kind: str, labels: tuple[str, ...] = ()) -> Family[Number]:
        family = Family(name, help_text, labels, Number, kind)
        self._families.append(family)
        if not labels:
            family.of()
        return family

    def count(self, records: Sequence[RequestRecord]) -> None:
        for record in records:
            method = record.method if record.method in _METHODS else "other"
            self.requests.of(record.route, method, str(record.status), record.code).value += 1
            self.seconds.of(record.route).observe(record.seconds)

    def show(self, registry: Registry) -> None:
        """Update the backend metrics, and drop the series of removed backends and routes."""
        for family in (self.running, self.shed, self.open, self.links):
            family.cells.clear()
        for backend, shedder in (*registry.upstreams.values(), *registry.stream_upstreams.values()):
            self.running.of(backend.name).value += shedder.running
            self.shed.of(backend.name).value += shedder.shed_count
            for target in backend.targets:
                self.open.of(backend.name, target.url).value = not target.breaker.is_closed
                self.links.of(backend.name, target.url).value = target.connection_count
        for cells in (self.requests.cells, self.seconds.cells):
            for labels in [each for each in cells if each[0] and each[0] not in registry.route_names]:
                del cells[labels]

    def collect(self) -> Iterable[Metric]:
        """prometheus_client's Collector protocol."""
        return [family.export() for family in self._families]

    def exposition(self) -> bytes:
        registry = CollectorRegistry(auto_describe=False)
        registry.register(self)
        ProcessCollector(registry=registry)
        return generate_latest(registry)
