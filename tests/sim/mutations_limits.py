"""Bugs in rate limits."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any
from unittest.mock import patch

import msgspec

from kvstore.extensions.limits import EXTENSION, run
from kvstore.extensions.limits.run import Run
from kvstore.limiter import algorithms
from kvstore.limiter.limit import Limit
from kvstore.node.replication.calls import Shortcut
from kvstore.store.counters import apply as counters
from kvstore.store.counters import ops as counter_commands
from kvstore.store.counters.ops import Charge, GiveBack
from kvstore.store.ops import OPS, DeclaredOp
from kvstore.store.request_identity import RequestIdentity
from kvstore.store.results import Result
from tests.sim.plant import planted


@planted(23, "a retried check is charged again")
def retry_charged_again() -> Iterator[None]:
    charge = Run.charge

    def without_identity(self: Run, room_bytes: int) -> Any:
        self._identity = None
        return charge(self, room_bytes)

    with patch.object(Run, "charge", without_identity):
        yield


@planted(23, "a check that another shard refused is refunded once per attempt")
def given_back_twice() -> Iterator[None]:
    refund = run.refund

    def again(backend: Any, homes: Any, op: GiveBack, identity: RequestIdentity | None) -> None:
        refund(backend, homes, op, identity)
        refund(backend, homes, op, None)

    with patch.object(run, "refund", again):
        yield


@planted(23, "a delayed check is charged after its retry was refused")
def late_copy_admitted() -> Iterator[None]:
    charge = Run.charge

    def without_copies(self: Run, room_bytes: int) -> Any:
        self._has_copies = False
        return charge(self, room_bytes)

    unchanged = Shortcut(run.REFUSE.answer)

    with (
        patch.object(Run, "charge", without_copies),
        patch.object(run, "REFUSE", unchanged),
        patch.dict(EXTENSION.shortcuts, {counter_commands.CHARGE: unchanged}),
    ):
        yield


@planted(25, "a node with a stale policy resets a counter to the old limit")
def older_policy_wins() -> Iterator[None]:
    evaluate = algorithms.evaluate

    def obey(state: bytes | None, now_ms: int, limit: Limit, cost: int = 1) -> Any:
        if state is not None:
            held = counters.limit_of(state[: counters.HEAD_BYTES])
            if held.revision > limit.revision:
                older = msgspec.structs.replace(held, revision=0)
                state = older.packed + state[counters.HEAD_BYTES :]
        return evaluate(state, now_ms, limit, cost)

    with (
        patch.object(algorithms, "evaluate", obey),
        patch.object(counters, "newer_limit", lambda _, limit: limit),
    ):
        yield


@planted(25, "checks are evaluated with the clock of the replica that applies them")
def judged_by_own_clock() -> Iterator[None]:
    carry_out = counters.apply_charge

    def by_own_clock(batch: Any, op: Charge) -> Result:
        clock_ms = batch.clock_ms
        # Replicas open their tablets at different times.
        batch.clock_ms += id(batch.sessions) // 64 % 7
        try:
            return carry_out(batch, op)
        finally:
            batch.clock_ms = clock_ms

    with patch.dict(OPS, {counter_commands.CHARGE: DeclaredOp(Charge, by_own_clock)}):
        yield
