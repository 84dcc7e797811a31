"""Lets long work pause, so that an entry of any size is applied in slices of bounded time and memory.

A function that may take long is a generator. It reports its work to the write batch, and yields when the
slice is used up: `if batch.spend(): yield`. Work is counted, and only slow reads are timed. Where an entry
pauses has no effect on what it writes. `docs/internals/flow_control.md` says what others see of an unfinished
entry.

Each pause frees the large values that the entry has read or replaced. What remains in memory is bounded by
the limits of requests: the values that the entry brings, a few records for each key that it changes, and
stored data that it copies, such as values in results. An entry has at most 8 commands that copy
(`Spec.copies`).
"""

from collections.abc import Generator
from types import GeneratorType
from typing import Final, cast

SLICE_WORK: Final = 8192
"""The work of one slice. The unit is a put of a small value without options, which takes about 3 us."""
RECORD_WORK: Final = 4
"""The work of any other op, and of each key that an op compares or changes."""
SLICE_BYTES: Final = 4 << 20
"""A slice is also used up by reading or replacing this many bytes of stored values."""
SLICE_S: Final = 0.01
"""It is also used up by waiting this long for slow reads of the disk."""
BYTES_PER_WORK: Final = SLICE_BYTES // SLICE_WORK

type Steps[T] = Generator[None, None, T]
"""Work that yields wherever it may pause, and returns its result."""


def steps_of[T](outcome: T | Steps[T]) -> Steps[T]:
    """Wraps the return value of a function that may or may not be a generator. A generator is run with its
    pauses, and any other value is returned as it is. So a caller can use `yield from` for both."""
    if type(outcome) is GeneratorType:
        return cast("T", (yield from outcome))
    return cast("T", outcome)


def at_once[T](steps: Steps[T]) -> T:
    """Runs the work to its end without pausing."""
    try:
        while True:
            next(steps)
    except StopIteration as end:
        return cast("T", end.value)
