"""Load shedding: limits concurrent requests per backend, so that a slow backend does not affect others."""

from __future__ import annotations

import logging
from collections.abc import Callable

from kvstore.gateway.call import GatewayCall
from kvstore.gateway.failure_log import FailureLog
from kvstore.gateway.problems import Shed

log = logging.getLogger(__name__)


class Shedder:
    """Has `limit` slots, one per running request. A request that finds no slot gets a 503, and the log
    then names `settings`."""

    __slots__ = (
        "_aborted",
        "_borrowers",
        "_late",
        "_offered",
        "_settings",
        "_sheds",
        "_slow",
        "limit",
        "name",
        "on_room",
        "running",
        "shed_count",
    )

    def __init__(self, name: str, limit: int, settings: str = "concurrent") -> None:
        self._settings = settings
        self._sheds = FailureLog(log)
        self.on_room: Callable[[], None] | None = None
        """Called when a slot is released or offered."""
        self.limit = limit
        self.name = name
        self.running = 0
        self.shed_count = 0
        self._offered: dict[GatewayCall, None] = {}
        self._late: dict[GatewayCall, None] = {}
        """Sections whose page has been answered without them."""
        self._borrowers: dict[GatewayCall, str] = {}
        """The calls of optional sections, each with its section's name."""
        self._aborted: dict[str, float] = {}
        """By optional section, until when workers may still be busy with its displaced requests."""
        self._slow: set[str] = set()
        """The optional sections that were late, or were displaced before another request was. An answer in
        time removes a section from here and from `_aborted`."""

    def make_room(self) -> bool:
        """Abort requests that were passed to `offer` or `lend` until a slot is free. False if none is."""
        while self.running >= self.limit:
            # Abort the newest, so that the oldest can time out and count as a failure for the circuit
            # breaker. A caller that has half-closed may still be reading, so it comes last.
            if self._late:
                call = self._late.popitem()[0]
                call.is_displaced = True
                call.leave()
            elif self._borrowers:
                self.shed_count += 1
                call = self._borrowers.popitem()[0]
                call.is_displaced = True
                call.leave()
            elif self._offered:
                self._offered.popitem()[0].leave()
            else:
                return False
        return True

    def lend(self, section: str, timeout_s: float, call: GatewayCall) -> None:
        """Give an optional section a slot until another request needs it. It displaces no late request,
        because the backend's worker usually stays busy with an aborted one. Raises: Shed."""
        if self.running >= self.limit:
            raise self._shed()
        late = self._late
        if section in self._slow:
            if call.started_s < self._aborted.get(section, 0.0):
                self.shed_count += 1
                raise Shed(f"{self.name} may still be busy with its aborted requests", retry_after=1)
            # Its new requests will be late too, and could take all workers before their budget shows it.
            late = late | {each: None for each, name in self._borrowers.items() if name in self._slow}
        if 2 * len(late) >= self.limit and section in map(self._borrowers.get, late):
            self.shed_count += 1
            raise Shed(f"late requests hold half of the {self.limit} slots of {self.name}", retry_after=1)
        self(call)
        self._borrowers[call] = section
        call.at_end(lambda: self._take_back(section, timeout_s, call))

    def _take_back(self, section: str, timeout_s: float, call: GatewayCall) -> None:
        self._borrowers.pop(call, None)
        if call.is_displaced:
            self._aborted[section] = max(call.started_s + timeout_s, self._aborted.get(section, 0.0))
        if call.is_late:
            self._slow.add(section)
        elif call.status and not call.is_displaced:
            self._slow.discard(section)
            self._aborted.pop(section, None)

    def release(self) -> None:
        self.running -= 1
        if self.on_room is not None:
            self.on_room()

    def offer(self, call: GatewayCall) -> None:
        """Mark a call whose caller has probably left, to be aborted when another call needs its slot."""
        if call.is_late:
            self._slow.update(self._aborted)
        calls = self._late if call.is_late else self._offered
        calls[call] = None
        call.at_end(lambda: calls.pop(call, None))
        if self.on_room is not None:
            self.on_room()

    def __call__(self, call: GatewayCall) -> None:
        if self.running >= self.limit and not self.make_room():
            reason = f"all {self.limit} slots are taken; see its {self._settings}"
            self._sheds.write(call.started_s, f"{self.name} shed a request: {reason}")
            raise self._shed()
        self.running += 1
        call.at_end(self.release)

    def _shed(self) -> Shed:
        self.shed_count += 1
        return Shed(f"{self.name} has {self.limit} concurrent requests, which is its limit", retry_after=1)
