"""A service behind the gateway: one or more URLs that are equally good."""

from __future__ import annotations

import math
from collections.abc import Container, Sequence
from typing import Final

from kvstore.errors import Unavailable
from kvstore.gateway.backends.links import OwnLinks
from kvstore.gateway.backends.target import Target

_TRIED_LOAD: Final = 2**29
"""More than any number of running requests."""


class CircuitOpen(Unavailable):
    code, title = "circuit-open", "The backend failed too often and gets no requests for a while"


class Backend:
    def __init__(self, name: str, targets: Sequence[Target], timeout_s: float) -> None:
        self.name = name
        self.targets = tuple(targets)
        self.timeout_s = timeout_s
        self.links = OwnLinks(target.url for target in self.targets)
        self._in_turn = self.targets
        """Begins behind the URL that was chosen last."""

    def choose(self, now_s: float, tried: Container[Target] = ()) -> Target:
        """Of the URLs whose breaker lets a request through, the one with the fewest running requests; equal
        ones take turns. One of `tried` is chosen only if there is no other. Raises: CircuitOpen."""
        targets = self._in_turn
        if len(targets) == 1 and targets[0].breaker.is_closed:
            return targets[0]
        chosen, least = None, math.inf
        for number, target in enumerate(targets):
            load = target.running + (_TRIED_LOAD if target in tried else 0)
            if load < least and not target.breaker.wait_s(now_s):
                chosen, least = number, load
        if chosen is None:
            wait_s = min(target.breaker.wait_s(now_s) for target in targets)
            raise CircuitOpen(f"backend {self.name!r} has failed too often", retry_after=wait_s)
        self._in_turn = targets[chosen + 1 :] + targets[: chosen + 1]
        return targets[chosen]
