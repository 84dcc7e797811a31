"""Load shedding: limits concurrent requests per backend, so that a slow backend does not affect others."""

from __future__ import annotations

from kvstore.gateway.call import GatewayCall
from kvstore.gateway.problems import Shed


class Shedder:
    """Has `limit` slots, one per running request. There is no queue: a request that finds no slot gets a
    503."""

    __slots__ = ("_borrowers", "_late", "_offered", "limit", "name", "running", "shed_count")

    def __init__(self, name: str, limit: int) -> None:
        self.limit = limit
        self.name = name
        self.running = 0
        self.shed_count = 0
        self._offered: dict[GatewayCall, None] = {}
        self._late: dict[GatewayCall, None] = {}
        """Sections whose page has been answered without them."""
        self._borrowers: dict[GatewayCall, str] = {}
        """The calls of optional sections, each with its section's name."""

    def acquire(self) -> None:
        """Take a slot, if necessary by aborting a request that was passed to `offer` or `lend`.

        Raises: Shed."""
        while self.running >= self.limit:
            # Abort the newest, so that the oldest can time out and count as a failure for the circuit
            # breaker. A caller that has half-closed may still be reading, so it comes last.
            if self._late:
                self._late.popitem()[0].leave()
            elif self._borrowers:
                self.shed_count += 1
                call = self._borrowers.popitem()[0]
                call.is_displaced = True
                call.leave()
            elif self._offered:
                self._offered.popitem()[0].leave()
            else:
                raise self._shed()
        self.running += 1

    def lend(self, section: str, call: GatewayCall) -> None:
        """Give an optional section a slot until another request needs it. It displaces no late request,
        because the backend's worker usually stays busy with an aborted one. Raises: Shed."""
        if self.running >= self.limit:
            raise self._shed()
        if 2 * len(self._late) >= self.limit and section in map(self._borrowers.get, self._late):
            self.shed_count += 1
            raise Shed(f"late requests hold half of the {self.limit} slots of {self.name}", retry_after=1)
        self(call)
        self._borrowers[call] = section
        call.at_end(lambda: self._borrowers.pop(call, None))

    def release(self) -> None:
        self.running -= 1

    def offer(self, call: GatewayCall) -> None:
        """Mark a call whose caller has probably left, to be aborted when another call needs its slot."""
        calls = self._late if call.is_late else self._offered
        calls[call] = None
        call.at_end(lambda: calls.pop(call, None))

    def __call__(self, call: GatewayCall) -> None:
        self.acquire()
        call.at_end(self.release)

    def _shed(self) -> Shed:
        self.shed_count += 1
        return Shed(f"{self.name} has {self.limit} concurrent requests, which is its limit", retry_after=1)
