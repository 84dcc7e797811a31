"""A service behind the gateway, with load balancing over its URLs."""

import math
from collections.abc import Container, Iterable, Sequence
from typing import Final

from kvstore.errors import Unavailable
from kvstore.gateway.backends.links import OwnLinks
from kvstore.gateway.backends.target import Target

_TRIED_LOAD: Final = 2**29
"""Added to the load of a URL that was already tried. Larger than any number of running requests."""


class CircuitOpen(Unavailable):
    code, title = "circuit-open", "The backend failed too often and gets no requests for a while"


class Backend:
    def __init__(
        self,
        name: str,
        targets: Sequence[Target],
        timeout_s: float,
        failing: Iterable[int] = range(500, 1000),
    ) -> None:
        self.name = name
        self.targets = tuple(targets)
        self.timeout_s = timeout_s
        self.failing = frozenset(failing)
        """The statuses that count as failures for the breakers."""
        self.links = OwnLinks(target.origin for target in self.targets)
        self._rotation = self.targets
        """The targets in round-robin order, starting after the target that was chosen last."""

    def choose(self, now_s: float, tried: Container[Target] = ()) -> Target:
        """Choose the target (one URL of the backend) with the fewest running requests, among those whose
        circuit breaker allows a request. Ties go round-robin. A target in `tried` is chosen only as a last
        resort. Raises: CircuitOpen."""
        targets = self._rotation
        if len(targets) == 1 and targets[0].breaker.is_closed and targets[0].parent is None:
            return targets[0]
        chosen, least = None, math.inf
        for number, target in enumerate(targets):
            load = (target.parent or target).running + (_TRIED_LOAD if target in tried else 0)
            if load < least and not target.wait_s(now_s):
                chosen, least = number, load
        if chosen is None:
            wait_s = min(target.wait_s(now_s) for target in targets)
            raise CircuitOpen(f"backend {self.name!r} has failed too often", retry_after=wait_s)
        self._rotation = targets[chosen + 1 :] + targets[: chosen + 1]
        return targets[chosen]
