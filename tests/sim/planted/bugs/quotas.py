"""Bugs in quotas."""

from collections.abc import Iterator
from unittest.mock import patch

from kvstore.node.quotas import gate, ledger
from tests.sim.planted.plant import planted

STAGED = "tests/sim/stories/apps/test_quotas.py::"


@planted(
    13,
    "each leader gives away all the room of a quota",
    shown_by=f"{STAGED}test_the_slack_holds_when_all_leaders_admit_at_once",
    sign="beyond the slack",
)
def quota_has_no_steps() -> Iterator[None]:
    with patch.object(ledger, "SLACK", 100.0):
        yield


@planted(
    13,
    "a full quota refuses the retry of a committed transaction",
    shown_by=f"{STAGED}test_the_retry_of_a_committed_transaction_gets_its_result_from_a_full_quota",
    sign="the retry got 50[47]",
)
def quota_refuses_a_replay() -> Iterator[None]:
    with patch.object(gate, "_repeats_a_vote", lambda *_: False):
        yield


@planted(
    13,
    "the room for retries has no reserve",
    shown_by="tests/sim/stories/service/test_reserves.py::test_two_busy_callers_leave_room_for_the_retries_of_others",
    sign="locked out",
)
def retries_without_reserve() -> Iterator[None]:
    with patch("kvstore.store.sessions.fits_reserve", lambda *_: False):
        yield
