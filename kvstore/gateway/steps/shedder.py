"""Load shedding: limits concurrent requests per backend, so that a slow backend does not affect others."""

import logging
from collections.abc import Callable

from kvstore.base.failure_log import FailureLog
from kvstore.gateway.call import GatewayCall
from kvstore.gateway.problems import Shed

log = logging.getLogger(__name__)


class Shedder:
    """Has `limit` slots, one per running request. A request that finds no slot gets a 503, and the log
    then names `settings`."""

    __slots__ = (
        "_borrowers",
        "_displaced",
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
        self._displaced: dict[GatewayCall, str] = {}
        """Former borrowers, which have lost their slots but still wait for the backend."""
        self._slow: set[str] = set()
        """The optional sections that were late, and have not been answered in time since."""

    def make_room(self) -> bool:
        """Displace requests that were passed to `offer` or `lend` until a slot is free. False if none is."""
        while self.running >= self.limit:
            # Abort the newest, so that the oldest can time out and count as a failure for the circuit
            # breaker. A caller that has half-closed may still be reading, so it comes last.
            if self._late:
                self._displace(self._late.popitem()[0])
            elif self._borrowers:
                self.shed_count += 1
                self._displace(next(reversed(self._borrowers)))
            elif self._offered:
                self._offered.popitem()[0].leave()
            else:
                return False
        return True

    def _displace(self, call: GatewayCall) -> None:
        """A worker usually stays busy with an aborted request, and only an answer shows when it is free. So
        as many requests of optional sections stay open as `lend` needs to hold these sections back."""
        call.is_displaced = True
        section, displaced = self._borrowers.pop(call, None), self._displaced
        if section is None:
            call.leave()
            return
        self._offered.pop(call, None)
        self.release()
        if call.on_displaced is not None:
            call.on_displaced()
        if call.status or (2 * len(displaced) >= self.limit and section in displaced.values()):
            call.leave()
        else:
            displaced[call] = section

    def lend(self, section: str, call: GatewayCall) -> None:
        """Give an optional section a slot until another request needs it. It displaces no late request,
        because that frees no worker of the backend. Raises: Shed."""
        if self.running >= self.limit:
            raise self._shed()
        if self._late or self._displaced or section in self._slow:
            # A slow section's new requests will be late too, and could take all workers before that shows.
            slow = self._slow if section in self._slow else ()
            calls = self._borrowers | self._displaced
            late = {each: name for each, name in calls.items() if each.is_late or name in slow}
            if 2 * len(self._late | late) >= self.limit and section in late.values():
                self.shed_count += 1
                raise Shed(f"late requests hold half of the {self.limit} slots of {self.name}", retry_after=1)
        self.running += 1
        self._borrowers[call] = section
        call.at_end(lambda: self._take_back(section, call))

    def _take_back(self, section: str, call: GatewayCall) -> None:
        self._displaced.pop(call, None)
        if self._borrowers.pop(call, None) is not None:
            self.release()
        if call.is_late:
            self._slow.add(section)
        elif call.status and not call.is_displaced:
            self._slow.discard(section)

    def release(self) -> None:
        self.running -= 1
        if self.on_room is not None:
            self.on_room()

    def offer(self, call: GatewayCall) -> None:
        """Mark a call whose caller has probably left, to be aborted when another call needs its slot."""
        if call.is_late and (section := self._borrowers.get(call) or self._displaced.get(call)):
            self._slow.add(section)
        if call.is_displaced:
            return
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
