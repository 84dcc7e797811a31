"""State that survives a configuration reload: connections, breakers, shedders and the address limit."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Mapping
from typing import NamedTuple

from msgspec import UNSET

from kvstore.gateway.backends.backend import Backend
from kvstore.gateway.backends.breaker import Breaker
from kvstore.gateway.backends.target import Target
from kvstore.gateway.settings import (
    BackendSettings,
    BreakerSettings,
    RouteSettings,
    Seconds,
    Settings,
    origin_of,
)
from kvstore.gateway.steps.rate_limit import AddressLimit
from kvstore.gateway.steps.shedder import Shedder

_Key = tuple[str, BreakerSettings, Seconds]


class Upstream(NamedTuple):
    backend: Backend
    shedder: Shedder


class Registry:
    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._targets: dict[_Key, Target] = {}
        self.upstreams: dict[str, Upstream] = {}
        """By backend name."""
        self.stream_upstreams: dict[str, Upstream] = {}
        """For the routes that set `streams` and so have their own shedder, by the route's `match`."""
        self.route_names: set[str] = set()
        """The patterns of all routes and pages, as they appear in logs and metrics."""
        self.address_limit: AddressLimit | None = None

    @property
    def targets(self) -> list[Target]:
        return list(self._targets.values())

    def configure(self, wanted: Settings) -> None:
        """Apply new settings. Connections to a removed target close when their requests have finished."""
        self._configure_backends(wanted.backends)
        self._configure_streams(wanted.routes)
        if wanted.address_limit is None:
            self.address_limit = None
        elif self.address_limit is None or self.address_limit.limit != wanted.address_limit:
            self.address_limit = AddressLimit(wanted.address_limit)

    def _configure_backends(self, wanted: Mapping[str, BackendSettings]) -> None:
        targets: dict[_Key, Target] = {}
        upstreams: dict[str, Upstream] = {}
        for name, each in wanted.items():
            of_backend = []
            for url in each.urls:
                key = (origin_of(url), each.breaker, each.timeout)
                if key not in targets:
                    targets[key] = self._targets.get(key) or self._target(*key)
                of_backend.append(targets[key])
            shedder = _shedder(self.upstreams.get(name), name, each.concurrent)
            upstreams[name] = Upstream(Backend(name, of_backend, each.timeout), shedder)
        for key, target in self._targets.items():
            if key not in targets:
                target.retire()
        self._targets, self.upstreams = targets, upstreams

    def _configure_streams(self, routes: Iterable[RouteSettings]) -> None:
        upstreams: dict[str, Upstream] = {}
        for route in routes:
            if route.streams is not UNSET and route.match not in upstreams:
                earlier = self.stream_upstreams.get(route.match)
                shedder = _shedder(earlier, f"the route {route.match}", route.streams)
                upstreams[route.match] = Upstream(self.upstreams[route.backend].backend, shedder)
        self.stream_upstreams = upstreams

    def _target(self, url: str, breaker: BreakerSettings, timeout_s: float) -> Target:
        # Cap the probe time: if the probe is a long poll, a recovered backend would otherwise get no other
        # request until the timeout.
        probe_s = min(2 * timeout_s, breaker.open)
        return Target(self._loop, url, Breaker(breaker.failures, breaker.open, probe_s))


def _shedder(earlier: Upstream | None, name: str, limit: int) -> Shedder:
    """Reuse the earlier shedder, so that requests which started before a reload still count."""
    if earlier is None:
        return Shedder(name, limit)
    earlier.shedder.limit = limit
    return earlier.shedder
