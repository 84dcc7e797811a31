"""The gateway's Prometheus metrics."""

from collections.abc import Sequence
from typing import Final

from kvstore import __version__
from kvstore.base.runtime.measures import REQUEST_BOUNDS_S
from kvstore.base.runtime.metrics import Metrics, Number
from kvstore.gateway.backends.target import Target
from kvstore.gateway.monitoring.journal import RequestRecord
from kvstore.gateway.registry import Registry

_METHODS: Final = frozenset({"GET", "HEAD", "POST", "PUT", "PATCH", "DELETE", "OPTIONS"})


class GatewayMetrics(Metrics):
    def __init__(self) -> None:
        super().__init__()
        self.requests = self.counter(
            "kvgateway_requests_total",
            "Finished requests. `problem` is the gateway's error code, or empty if a backend answered.",
            ("route", "method", "code", "problem"),
        )
        self.seconds = self.histogram(
            "kvgateway_request_duration_seconds",
            "Seconds from a request's head to the end of its answer.",
            REQUEST_BOUNDS_S,
            ("route",),
        )
        backend, url = ("backend",), ("backend", "url")
        self.running = self.gauge("kvgateway_backend_requests", "Requests in flight at the backend.", backend)
        self.queued = self.gauge("kvgateway_backend_queued", "Requests that wait for a slot.", backend)
        self.shed = self.counter("kvgateway_backend_shed_total", "Requests shed for lack of a slot.", backend)
        self.open = self.gauge(
            "kvgateway_backend_open",
            "1 while the breaker is open. Only an optional section's breaker has `page` and `section`.",
            (*url, "page", "section"),
        )
        self.links = self.gauge("kvgateway_backend_connections", "Open connections to the URL.", url)
        self.connections = self.gauge("kvgateway_http_connections", "Open connections of callers.")
        self.dropped = self.counter(
            "kvgateway_http_connections_dropped_total", "Callers cut off by a deadline or a cap."
        )
        self.refused = self.counter("kvgateway_http_refused_total", "Requests that could not be read.")
        self.refused_handshakes = self.counter(
            "kvgateway_tls_handshakes_refused_total", "TLS handshakes that either side refused."
        )
        self.certificate_expires = self.gauge(
            "kvgateway_certificate_expires_seconds",
            "Seconds until the first certificate or authority of this setting expires.",
            ("setting",),
        )
        self.is_config_good = self.gauge(
            "kvgateway_config_good", "0 while the configuration file is invalid."
        )
        self.log_lost = self.counter(
            "kvgateway_log_lines_lost_total", "Lines that the access log could not write."
        )
        self.stderr_lost = self.counter(
            "kvgateway_stderr_lines_lost_total", "Other log lines that were lost."
        )
        self.gauge("kvgateway_build_info", "Always 1. The label names the release.", ("version",)).of(
            __version__
        ).value = 1

    def count(self, records: Sequence[RequestRecord]) -> None:
        for record in records:
            method = record.method if record.method in _METHODS else "other"
            self.requests.of(record.route, method, str(record.status), record.code).value += 1
            self.seconds.of(record.route).observe(record.seconds)

    def show(self, registry: Registry) -> None:
        """Update the backend metrics, and drop the series of removed backends and routes."""
        for family in (self.running, self.queued, self.shed, self.open, self.links):
            family.cells.clear()
        for backend, shedder in (*registry.upstreams.values(), *registry.stream_upstreams.values()):
            self.running.of(backend.name).value += shedder.running
            self.shed.of(backend.name).value += shedder.shed_count
            for target in backend.targets:
                self._show_breaker(backend.name, target)
                self.links.of(backend.name, target.url).value = target.connection_count
        for name, queue in registry.queues.items():
            self.queued.of(name).value = queue.waiting_count
        for section, backend in registry.section_backends.items():
            for target in backend.targets:
                self._show_breaker(backend.name, target, *section)
        for cells in (self.requests.cells, self.seconds.cells):
            for labels in [each for each in cells if each[0] and each[0] not in registry.route_names]:
                del cells[labels]

    def _show_breaker(self, backend: str, target: Target, *section: str) -> None:
        cell = Number()
        cell.value = not target.breaker.is_closed
        self.open.show(cell, backend, target.url, *section)  # labels without a value are left out


class WorkerMetrics(Metrics):
    """What the supervisor adds to the sums over its workers."""

    def __init__(self) -> None:
        super().__init__()
        self.running = self.gauge(
            "kvgateway_workers", "Workers that serve; only with --workers above 1."
        ).of()
        self.replaced = self.counter(
            "kvgateway_worker_restarts_total", "Workers that ended and were replaced."
        ).of()
