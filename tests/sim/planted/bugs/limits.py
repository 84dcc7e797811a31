"""Bugs in rate limits."""

from collections.abc import Iterator
from typing import Any
from unittest.mock import patch

import msgspec

from kvstore.extensions.limits import EXTENSION, run
from kvstore.extensions.limits.run import Run
from kvstore.node.replication.calls import Shortcut
from kvstore.rules.limits import algorithms
from kvstore.rules.limits.limit import Limit
from kvstore.store.counters import apply as counters
from kvstore.store.counters import ops as counter_commands
from kvstore.store.counters.ops import Charge, GiveBack
from kvstore.store.ops import OPS, DeclaredOp
from kvstore.store.request_identity import RequestIdentity
from kvstore.store.results import Result
from tests.sim.planted.plant import planted
from tests.sim.runs.aim import Aim

LIMITS = "tests/sim/stories/apps/test_limits.py::"


@planted(
    23,
    "a retried check is charged again",
    shown_by=LIMITS + "test_a_request_that_is_evaluated_in_parts_is_charged_once_although_its_leader_dies",
    sign="charged twice",
)
def retry_charged_again() -> Iterator[None]:
    charge = Run.charge

    def without_identity(self: Run, room_bytes: int) -> Any:
        self._identity = None
        return charge(self, room_bytes)

    with patch.object(Run, "charge", without_identity):
        yield


@planted(
    23,
    "a check that another shard refused is refunded once per attempt",
    aim=Aim(faults=(), clients=("limits",), nodes=3),
)
def given_back_twice() -> Iterator[None]:
    refund = run.refund

    def again(backend: Any, homes: Any, op: GiveBack, identity: RequestIdentity | None) -> None:
        refund(backend, homes, op, identity)
        refund(backend, homes, op, None)

    with patch.object(run, "refund", again):
        yield


@planted(
    23,
    "a delayed check is charged after its retry was refused",
    shown_by=LIMITS + "test_a_check_that_was_held_up_is_not_charged_after_its_repetition_was_refused",
    sign="the late copy is charged",
)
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


@planted(
    25,
    "a node with a stale policy resets a counter to the old limit",
    shown_by=LIMITS + "test_a_node_that_has_missed_a_lower_rate_admits_no_more_than_that",
    sign="the old rate is back",
)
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


@planted(
    25,
    "checks are evaluated with the clock of the replica that applies them",
    aim=Aim(faults=(), clients=("limits",), nodes=3, fault_s=2),
)
def judged_by_own_clock() -> Iterator[None]:
    carry_out, lead_ms = counters.apply_charge, {}

    def by_own_clock(batch: Any, op: Charge) -> Result:
        clock_ms = batch.clock_ms
        # Replicas open their tablets at different times.
        batch.clock_ms += lead_ms.setdefault(batch.sessions, len(lead_ms) % 7)
        try:
            return carry_out(batch, op)
        finally:
            batch.clock_ms = clock_ms

    with patch.dict(OPS, {counter_commands.CHARGE: DeclaredOp(Charge, by_own_clock)}):
        yield
