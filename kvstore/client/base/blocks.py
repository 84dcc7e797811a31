"""Decides which acquisition to release when a `with` block ends, if several blocks share one lock object.

The current thread or task does not identify the block: one thread interleaves generators, and frameworks may
leave a block in another thread than they entered it in. But a `with` statement enters and leaves from the
same frame, and an `ExitStack` with the same list of callbacks.
"""

import contextlib
from types import FrameType
from typing import NamedTuple


class _Place(NamedTuple):
    """Where `__enter__` or `__exit__` is called."""

    scope: object
    instruction: int | None = None

    @classmethod
    def of(cls, frame: FrameType | None) -> _Place:
        if frame is None:
            return cls(object())
        if frame.f_globals is vars(contextlib):
            # Identify an `ExitStack` by its list of callbacks, which `pop_all` may move to another stack.
            return cls(getattr(frame.f_locals.get("self"), "_exit_callbacks", frame))
        return cls(frame, frame.f_lasti)

    def ends(self, entry: _Place) -> bool:
        """Whether this exit matches `entry`. A `with` statement enters and leaves at different bytecode
        instructions. If the same instruction made both calls, the frame is a generic loop, as in a worker
        thread, and does not identify the block."""
        is_loop = self.instruction is not None and self.instruction == entry.instruction
        return self.scope is entry.scope and not is_loop


class Ending[Held](NamedTuple):
    possible: list[Held]
    """The holds that may belong to the block that has ended."""
    over: list[Held]
    """The holds whose blocks have certainly ended."""


class Blocks[Held]:
    """The open blocks of one lock object. It is not thread-safe."""

    def __init__(self) -> None:
        self._open: dict[Held, _Place] = {}
        self._doubtful: set[Held] = set()
        """If a block ends and it is unclear which one it was, all holds that were open at that time go into
        this set."""
        self._unmatched_count = 0
        """How many blocks of the holds in `_doubtful` have ended."""

    def enter(self, held: Held, caller: FrameType | None) -> Held:
        self._open[held] = _Place.of(caller)
        return held

    def ended_by(self, caller: FrameType | None) -> list[Held]:
        """Return the hold whose block this exit certainly ends, or none."""
        place = _Place.of(caller)
        return [held for held, entry in self._open.copy().items() if place.ends(entry)][-1:]

    def forget(self, held: Held) -> None:
        self._open.pop(held, None)
        self._doubtful.discard(held)

    def leave(self, caller: FrameType | None) -> Ending[Held]:
        """Find the hold of the block that ends. An exit that matches no entry, like a wrapper's `__exit__`,
        may belong to any open block, so their holds are kept until all of them have ended."""
        over = self.ended_by(caller)
        possible = over.copy() or list(self._open)
        if not possible:
            raise RuntimeError("no block of this lock object is open")
        if over:
            self._doubtful.discard(over[0])
        else:
            self._doubtful.update(possible)
            self._unmatched_count += 1
        if len(self._doubtful) <= self._unmatched_count:
            over += self._doubtful
            self._doubtful, self._unmatched_count = set(), 0
        for held in over:
            self._open.pop(held, None)
        return Ending(possible, over)
