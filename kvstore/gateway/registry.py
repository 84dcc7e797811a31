"""State that survives a reload of the configuration: connections, breakers, shedders and the address
limit."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Mapping
from typing import NamedTuple

from msgspec import UNSET

from kvstore.gateway import settings
from kvstore.gateway.backends.backend import Backend
from kvstore.gateway.backends.breaker import Breaker
from kvstore.gateway.backends.target import Target
from kvstore.gateway.reading import origin_of
from kvstore.gateway.steps.rate_limit import AddressLimit
from kvstore.gateway.steps.shedder import Shedder

_Key = tuple[str, settings.Breaker, settings.Seconds]


class Place(NamedTuple):
    backend: Backend
    shedder: Shedder


class Registry:
    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._targets: dict[_Key, Target] = {}
        self.places: dict[str, Place] = {}
        """By backend name."""
        self.stream_places: dict[str, Place] = {}
        """For the routes that set `streams` and so have their own shedder, by the route's `match`."""
        self.route_names: set[str] = set()
        """The patterns of all routes and pages, as they appear in logs and metrics."""
        self.address_limit: AddressLimit | None = None

    @property
    def targets(self) -> list[Target]:
        return list(self._targets.values())

    def take_over(self, wanted: settings.Settings) -> None:
        """Apply new settings. Connections to a removed target close when their requests have finished."""
        self._take_over_backends(wanted.backends)
        self._take_over_streams(wanted.routes)
        if wanted.address_limit is None:
            self.address_limit = None
        elif self.address_limit is None or self.address_limit.limit != wanted.address_limit:
            self.address_limit = AddressLimit(wanted.address_limit)

    def _take_over_backends(self, wanted: Mapping[str, settings.Backend]) -> None:
        targets: dict[_Key, Target] = {}
        places: dict[str, Place] = {}
        for name, each in wanted.items():
            of_backend = []
            for url in each.urls:
                key = (origin_of(url), each.breaker, each.timeout)
                if key not in targets:
                    targets[key] = self._targets.get(key) or self._target(*key)
                of_backend.append(targets[key])
            shedder = _shedder(self.places.get(name), name, each.concurrent)
            places[name] = Place(Backend(name, of_backend, each.timeout), shedder)
        for key, target in self._targets.items():
            if key not in targets:
                target.retire()
        self._targets, self.places = targets, places

    def _take_over_streams(self, routes: Iterable[settings.Route]) -> None:
        places: dict[str, Place] = {}
        for route in routes:
            if route.streams is not UNSET and route.match not in places:
                earlier = self.stream_places.get(route.match)
                shedder = _shedder(earlier, f"the route {route.match}", route.streams)
                places[route.match] = Place(self.places[route.backend].backend, shedder)
        self.stream_places = places

    def _target(self, url: str, breaker: settings.Breaker, timeout_s: float) -> Target:
        # Cap the probe time: if the probe is a long poll, a recovered backend would otherwise get no other
        # request until the timeout.
        probe_s = min(2 * timeout_s, breaker.open)
        return Target(self._loop, url, Breaker(breaker.failures, breaker.open, probe_s))


def _shedder(earlier: Place | None, name: str, limit: int) -> Shedder:
    """Reuse the earlier shedder, so that requests which started before a reload still count."""
    if earlier is None:
        return Shedder(name, limit)
    earlier.shedder.limit = limit
    return earlier.shedder
