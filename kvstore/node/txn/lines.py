"""The lines in which transactions wait for keys, in the memory of one node.

A transaction joins the lines of all its keys at once, and has its *turn* when it is first in each. So there
are no deadlocks, and none is overtaken. A turn only keeps transactions from spoiling each other's work. It
promises nothing: the compares and locks of a commit still decide.
"""

from collections import OrderedDict
from collections.abc import Hashable, Iterable
from dataclasses import dataclass, field
from itertools import islice
from typing import Final, NamedTuple

from kvstore.base.encoding.api import TURN_S
from kvstore.base.runtime.promises import Promise, ends_within
from kvstore.base.runtime.protocols import Runtime, Timer

LAPSE_S: Final = TURN_S
"""A turn ends this long after it began, and a place in line this long after its last request."""
PLACES_MAX: Final = 10_000
"""Further transactions run without a turn."""


class Standing(NamedTuple):
    has_turn: bool
    behind: bytes | None
    """A key at which others were ahead when the transaction joined."""


@dataclass(slots=True, eq=False)
class _Place:
    name: Hashable
    keys: list[bytes]
    behind: bytes | None = None
    behind_count: int = 0
    """The number of lines in which it is not first."""
    request_count: int = 0
    """The requests that wait for its turn now. Without one the turn does not begin, so that the places of a
    frozen process lapse together, and not a second after each other."""
    has_turn: bool = False
    begun: Promise[None] = field(default_factory=Promise)
    lapse: Timer | None = None


class Lines:
    def __init__(self, runtime: Runtime) -> None:
        self._runtime = runtime
        self._places: dict[Hashable, _Place] = {}
        self._lines: dict[bytes, OrderedDict[_Place, None]] = {}

    async def wait(self, name: Hashable, keys: Iterable[bytes], wait_s: float) -> Standing:
        """Wait up to `wait_s` for the turn at these keys. The place is kept for the next call with the same
        name and keys, until `leave` or its lapse."""
        keys, place = sorted(set(keys)), self._places.get(name)
        if place is None or place.keys != keys:
            self.leave(name)
            if len(self._places) >= PLACES_MAX:
                return Standing(False, None)
            place = self._join(name, keys)
        if not (place.has_turn or place.behind_count):
            self._begin(place)
        elif not place.has_turn:
            place.request_count += 1
            _stop_lapse(place)
            await ends_within(self._runtime, place.begun, wait_s)
            place.request_count -= 1
            if place.lapse is None and not place.request_count and self._places.get(name) is place:
                self._start_lapse(place)
        return Standing(place.has_turn, place.behind)

    def is_next(self, name: Hashable) -> bool:
        """Whether at most one transaction is ahead of this one in each of its lines."""
        place = self._places.get(name)
        return place is None or all(place in islice(self._lines[key], 2) for key in place.keys)

    def leave(self, name: Hashable) -> None:
        if (place := self._places.pop(name, None)) is None:
            return
        _stop_lapse(place)
        for key in place.keys:
            line = self._lines[key]
            was_first = next(iter(line)) is place
            del line[place]
            if not line:
                del self._lines[key]
            elif was_first:
                self._move_up(next(iter(line)))

    def _join(self, name: Hashable, keys: list[bytes]) -> _Place:
        place = self._places[name] = _Place(name, keys)
        for key in keys:
            if (line := self._lines.get(key)) is None:
                line = self._lines[key] = OrderedDict()
            else:
                place.behind = place.behind or key
                place.behind_count += 1
            line[place] = None
        return place

    def _move_up(self, place: _Place) -> None:
        place.behind_count -= 1
        if place.request_count and not place.behind_count:
            self._begin(place)
            # Not at once, or a line of transactions that end without waiting would exhaust the stack.
            self._runtime.call_soon(place.begun.resolve, None)

    def _begin(self, place: _Place) -> None:
        place.has_turn = True
        self._start_lapse(place)

    def _start_lapse(self, place: _Place) -> None:
        _stop_lapse(place)
        place.lapse = self._runtime.call_later(LAPSE_S, self.leave, place.name)


def _stop_lapse(place: _Place) -> None:
    if place.lapse is not None:
        place.lapse.cancel()
        place.lapse = None
