"""Bugs in the copy that a shard's replica makes of itself before a split."""

from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager
from unittest.mock import patch

from kvstore.node.splits.copy import Copy, Step
from kvstore.store.splits.copier import Copier
from tests.sim.planted.plant import planted
from tests.sim.runs.aim import Aim

_TESTS = "tests/sim/stories/splits/test_copies.py"


def _following_only(is_copied: Callable[[bytes | None], bool]) -> AbstractContextManager[object]:
    follow = Copier._follow

    def follow_some(copier: Copier, writes: Mapping[bytes, bytes | None]) -> None:
        follow(copier, {key: value for key, value in writes.items() if is_copied(value)})

    return patch.object(Copier, "_follow", follow_some)


@planted(
    0,
    "the copy misses a write behind its cursor",
    shown_by=f"{_TESTS}::test_a_put_during_the_copy_is_kept",
    sign="a put is lost",
)
def copy_misses_a_write() -> Iterator[None]:
    with _following_only(lambda value: value is None):
        yield


@planted(
    0,
    "the copy misses a deletion behind its cursor",
    shown_by=f"{_TESTS}::test_a_key_deleted_during_the_copy_stays_deleted",
    sign="a deleted key is back",
)
def copy_misses_a_deletion() -> Iterator[None]:
    with _following_only(lambda value: value is not None):
        yield


@planted(
    0,
    "a shard is ready to seal only while no large write is left to copy",
    aim=Aim("together", ("split",), fault_s=3.0, nodes=3),
    sign="a split of shard .* does not end under load",
)
def bulk_load_starves_split() -> Iterator[None]:
    advance, flush = Copy._advance, Copy._flush

    def withdraw(copy: Copy, copier: Copier) -> None:
        advance(copy, copier)
        if copy.step is Step.COPYING:
            copy.parent.is_ready_to_seal = False

    def flush_if_whole(copy: Copy, copier: Copier) -> None:
        if copier.is_whole:
            flush(copy, copier)

    with patch.multiple(Copy, _advance=withdraw, _flush=flush_if_whole):
        yield
