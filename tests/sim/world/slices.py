"""Makes nodes apply entries and serve their callers in tiny slices, and lets time pass between them."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from random import Random
from unittest.mock import patch

from kvstore.base.runtime import turns
from kvstore.node.replication.host import Host
from kvstore.node.replication.replica import Replica
from kvstore.store import write_batch
from kvstore.store.format.records import HEAD_BYTES
from kvstore.store.kv import mvcc

WAIT_S_MAX = 0.02
WAITS = 0.05
"""The share of pauses that last long enough for messages, flushes and faults to fall into them."""


@contextmanager
def slices(work: int, wait_s: Callable[[Replica], float]) -> Iterator[None]:
    """Slices have this much work, and `wait_s` says how long each pause lasts. Nearly every replaced version
    counts as large, so that pauses write it ahead."""
    apply_slice, waiting = Host._apply_slice, set()

    def apply_and_wait(host: Host, replica: Replica) -> bool:
        def go_on() -> None:
            waiting.discard(replica)
            host.mark_dirty(replica)

        if replica in waiting:
            return False
        replica.limits = replica.limits._replace(apply_work=work)
        has_more = apply_slice(host, replica)
        if replica.machine.is_paused and (seconds := wait_s(replica)):
            waiting.add(replica)
            host.runtime.call_later(seconds, go_on)
            return False
        return has_more

    with (
        patch.object(Host, "_apply_slice", apply_and_wait),
        patch.object(write_batch, "INLINE_BYTES_MAX", HEAD_BYTES),
        patch.object(mvcc, "INLINE_BYTES_MAX", HEAD_BYTES),
    ):
        yield


@contextmanager
def single_steps(wait_s: Callable[[], float]) -> Iterator[None]:
    """Each slice of a `Backlog` has one step, and `wait_s` says how long each pause lasts."""

    def schedule(backlog: turns.Backlog) -> None:
        if not backlog._is_scheduled:
            backlog._is_scheduled = True
            backlog._runtime.call_later(wait_s(), backlog._run_slice)

    with patch.object(turns.Backlog, "slice_s", 0), patch.object(turns.Backlog, "_schedule", schedule):
        yield


def has_tiny_slices(seed: int) -> bool:
    return seed % 3 == 0


@contextmanager
def slices_of_seed(seed: int, pauses_apply: Callable[[], bool]) -> Iterator[None]:
    """The pauses between tiny slices can hold a replica to 50 entries a second, so the run can end them."""
    if not has_tiny_slices(seed):
        yield
        return
    rng = Random(f"{seed}/tiny slices")
    steps_rng = Random(f"{seed}/single steps")
    with (
        slices(rng.choice((1, 6, 30)), lambda _: _wait_s(rng) if pauses_apply() else 0),
        single_steps(lambda: _wait_s(steps_rng)),
    ):
        yield


def _wait_s(rng: Random) -> float:
    return rng.uniform(0, WAIT_S_MAX) if rng.random() < WAITS else 0
