"""Load shedding: limits concurrent requests per backend, so that a slow backend does not affect others."""

from __future__ import annotations

from kvstore.gateway.call import GatewayCall
from kvstore.gateway.problems import Shed


class Shedder:
    """Has `limit` slots, one per running request. There is no queue: a request that finds no slot gets a
    503."""

    __slots__ = ("_offered", "limit", "name", "running", "shed_count")

    def __init__(self, name: str, limit: int) -> None:
        self.limit = limit
        self.name = name
        self.running = 0
        self.shed_count = 0
        self._offered: dict[GatewayCall, None] = {}

    def acquire(self) -> None:
        """Take a slot, if necessary by aborting a request that was passed to `offer`. Raises: Shed."""
        while self.running >= self.limit and self._offered:
            # Abort the newest, so that the oldest can time out and count as a failure for the circuit
            # breaker.
            self._offered.popitem()[0].leave()
        if self.running >= self.limit:
            self.shed_count += 1
            raise Shed(f"{self.name} has {self.limit} concurrent requests, which is its limit", retry_after=1)
        self.running += 1

    def release(self) -> None:
        self.running -= 1

    def offer(self, call: GatewayCall) -> None:
        """Mark a call whose caller has probably left, to be aborted when another call needs its slot."""
        self._offered[call] = None
        call.at_end(lambda: self._offered.pop(call, None))

    def __call__(self, call: GatewayCall) -> None:
        self.acquire()
        call.at_end(self.release)
