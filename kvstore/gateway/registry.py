"""State that survives a configuration reload: connections, breakers, slots, queues and the address limit."""

import asyncio
import os
from collections.abc import Iterable
from typing import Final, NamedTuple

from msgspec import UNSET

from kvstore.base.config import ConfigError
from kvstore.base.tls.certificates import CertificateError
from kvstore.gateway.backends.backend import Backend
from kvstore.gateway.backends.breaker import Breaker
from kvstore.gateway.backends.files import FileBudget
from kvstore.gateway.backends.health import HealthCheck
from kvstore.gateway.backends.resources import Resources
from kvstore.gateway.backends.target import Target
from kvstore.gateway.backends.tls import BackendTls
from kvstore.gateway.settings import (
    BackendTlsSettings,
    BreakerSettings,
    HealthSettings,
    RouteSettings,
    Seconds,
    Settings,
    origin_of,
)
from kvstore.gateway.steps.paths import base_path_of
from kvstore.gateway.steps.queue import SlotQueue
from kvstore.gateway.steps.rate_limit import AddressLimit
from kvstore.gateway.steps.shedder import Shedder

_SLOT_SETTINGS: Final = "concurrent, queue and concurrent_per_caller"


class _Key(NamedTuple):
    """Identifies a target (one backend URL with its connections and breaker). Backends with equal keys share
    a target, and a reload keeps it."""

    origin: str
    path: str
    breaker: BreakerSettings
    timeout: Seconds
    health: HealthSettings | None
    tls: BackendTls | None
    section: tuple[str, ...] = ()
    """For the target of an optional section: its page, name and path."""


class Upstream(NamedTuple):
    backend: Backend
    shedder: Shedder


class Registry:
    def __init__(self, loop: asyncio.AbstractEventLoop, files: FileBudget | None = None) -> None:
        self._loop = loop
        self.resources = Resources(loop, files)
        self.stages = self.resources.stages
        """Shared by the connections of callers and to backends."""
        self._targets: dict[_Key, Target] = {}
        self._checks: dict[_Key, HealthCheck] = {}
        self._tls: dict[BackendTlsSettings, BackendTls] = {}
        self.upstreams: dict[str, Upstream] = {}
        """Each backend with its shedder (the limit on concurrent requests), by backend name."""
        self.stream_upstreams: dict[str, Upstream] = {}
        """The same for routes that set `streams`, by route name. Each has its own shedder."""
        self.queues: dict[str, SlotQueue] = {}
        """By name, for the backends that have or once had `queue` or `concurrent_per_caller`."""
        self.section_backends: dict[tuple[str, str], Backend] = {}
        """The backend of each optional section, with targets of its own, by page and section."""
        self.route_names: set[str] = set()
        """The patterns of all routes and pages, as they appear in logs and metrics."""
        self.address_limit: AddressLimit | None = None

    @property
    def targets(self) -> list[Target]:
        return list(self._targets.values())

    def configure(self, wanted: Settings) -> None:
        """Apply new settings. Connections to a removed target close when their requests have finished.

        Raises: ConfigError."""
        self._configure_tls(wanted)
        self._configure_backends(wanted)
        self._configure_queues(wanted)
        self._configure_streams(wanted.routes)
        if wanted.address_limit is None:
            self.address_limit = None
        elif self.address_limit is None or self.address_limit.limit != wanted.address_limit:
            self.address_limit = AddressLimit(wanted.address_limit)

    def check_health(self) -> None:
        """Start the health checks of new targets. This is separate from `configure`, which is also used for
        dry runs of a configuration."""
        for key, target in self._targets.items():
            if key.health is not None and not key.section and key not in self._checks:
                self._checks[key] = HealthCheck(target, key.health, key.health.timeout or key.timeout)

    def refresh_certificates(self) -> None:
        """Reload the backends' TLS files if they have changed. Does blocking I/O."""
        for tls in self._tls.values():
            tls.refresh()

    def certificate_warnings(self, wall_s: float) -> list[str]:
        return [warning for tls in self._tls.values() if (warning := tls.dates.warning(wall_s))]

    def close(self) -> None:
        for key in self._targets:
            self._retire(key)

    def _retire(self, key: _Key) -> None:
        if key in self._checks:
            self._checks.pop(key).stop()
        self._targets[key].retire()

    def _configure_tls(self, wanted: Settings) -> None:
        found: dict[BackendTlsSettings, BackendTls] = {}
        directory = os.path.dirname(wanted.file)
        for name, backend in wanted.backends.items():
            if (tls := backend.tls) is not None and tls not in found:
                paths = [
                    each and os.path.join(directory, each) for each in (tls.ca, tls.certificate, tls.key)
                ]
                try:
                    found[tls] = self._tls.get(tls) or BackendTls(*paths)
                except CertificateError as error:
                    raise ConfigError(wanted.file, f"backends.{name}.tls", str(error)) from None
        self._tls = found

    def _configure_backends(self, wanted: Settings) -> None:
        targets: dict[_Key, Target] = {}
        upstreams: dict[str, Upstream] = {}
        for name, each in wanted.backends.items():
            of_backend = []
            tls = None if each.tls is None else self._tls[each.tls]
            for url in each.urls:
                key = _Key(origin_of(url), base_path_of(url), each.breaker, each.timeout, each.health, tls)
                if key not in targets:
                    targets[key] = self._targets.get(key) or self._target(key)
                of_backend.append(targets[key])
            shedder = _shedder(self.upstreams.get(name), name, each.concurrent, _SLOT_SETTINGS)
            upstreams[name] = Upstream(
                Backend(name, of_backend, each.timeout, each.breaker.statuses), shedder
            )
        targets |= self._configure_sections(wanted, upstreams, {each: key for key, each in targets.items()})
        for key in self._targets.keys() - targets.keys():
            self._retire(key)
        self._targets, self.upstreams = targets, upstreams

    def _configure_sections(
        self, wanted: Settings, upstreams: dict[str, Upstream], keys: dict[Target, _Key]
    ) -> dict[_Key, Target]:
        """Set `section_backends`, and return their targets."""
        targets: dict[_Key, Target] = {}
        self.section_backends = {}
        for path, page in wanted.pages.items():
            for name, section in page.sections.items():
                if section.required:
                    continue
                shared, own = upstreams[section.backend].backend, []
                for parent in shared.targets:
                    key = keys[parent]._replace(section=(path, name, section.path))
                    kept = targets.get(key) or self._targets.get(key)
                    targets[key] = kept or parent.for_section(f"section {name} of {path}", _breaker(key))
                    own.append(targets[key])
                self.section_backends[path, name] = Backend(
                    shared.name, own, shared.timeout_s, shared.failing
                )
        return targets

    def _configure_queues(self, wanted: Settings) -> None:
        earlier, self.queues, loop = self.queues, {}, self._loop
        for name, each in wanted.backends.items():
            if name in earlier or each.queue is not None or each.concurrent_per_caller:
                shedder = self.upstreams[name].shedder
                self.queues[name] = earlier.get(name) or SlotQueue(shedder, loop.time, loop.call_later)
                self.queues[name].configure(each)

    def _configure_streams(self, routes: Iterable[RouteSettings]) -> None:
        upstreams: dict[str, Upstream] = {}
        for route in routes:
            if route.streams is not UNSET and (name := route.pattern().text) not in upstreams:
                earlier = self.stream_upstreams.get(name)
                shedder = _shedder(earlier, f"the route {name}", route.streams, "streams")
                upstreams[name] = Upstream(self.upstreams[route.backend].backend, shedder)
        self.stream_upstreams = upstreams

    def _target(self, key: _Key) -> Target:
        return Target(self._loop, key.origin, _breaker(key), key.path, key.tls, self.resources)


def _breaker(key: _Key) -> Breaker:
    # Cap the probe time: if the probe is a long poll, a recovered backend would otherwise get no other
    # request until the timeout.
    return Breaker(key.breaker.failures, key.breaker.open, min(2 * key.timeout, key.breaker.open))


def _shedder(earlier: Upstream | None, name: str, limit: int, settings: str) -> Shedder:
    """Reuse the earlier shedder, so that requests which started before a reload still count."""
    if earlier is None:
        return Shedder(name, limit, settings)
    earlier.shedder.limit = limit
    return earlier.shedder
