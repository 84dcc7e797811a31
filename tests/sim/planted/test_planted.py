"""The simulator finds every planted bug, and only the verdict of a check counts as a find."""

import inspect
from contextlib import nullcontext
from functools import partial
from unittest.mock import patch

import pytest

from kvstore.node.replication.host import Host
from kvstore.node.txn.coordinator import Transactions
from kvstore.ports.redis.engine.database import Database
from kvstore.store.machine import Machine
from kvstore.wal import Wal
from tests.sim.planted.bugs import MUTATIONS, Mutation
from tests.sim.planted.replay import recorded_seeds, replay
from tests.sim.planted.verdicts import Accident, Verdict, staged_test_of, try_seed, try_staged
from tests.sim.runs.aim import Aim
from tests.sim.stages.bank import OPENING, Bank
from tests.sim.stages.script import N3
from tests.support.shares import always

SEEDS = recorded_seeds()


def test_every_pitfall_has_a_planted_bug() -> None:
    planted = {mutation.pitfall for mutation in MUTATIONS.values()}
    assert set(range(1, 26)) <= planted


@pytest.mark.slow
@pytest.mark.always
@pytest.mark.parametrize("name", MUTATIONS)
def test_what_a_planted_bug_patches_is_there(name: str) -> None:
    with MUTATIONS[name].plant():
        pass
    if MUTATIONS[name].shown_by:
        test = staged_test_of(MUTATIONS[name])
        assert test.__name__.startswith("test_"), "pytest must show that it passes without the bug"
        assert not inspect.signature(test).parameters


def test_every_planted_bug_has_one_record() -> None:
    by_seeds = {name for name, bug in MUTATIONS.items() if not bug.shown_by}
    assert by_seeds == SEEDS.keys(), "name a staged test, or run python -m tests.sim.planted --record NAME"


@pytest.mark.parametrize(
    "name",
    [pytest.param(name, marks=pytest.mark.sim_long) if name in SEEDS else always(name) for name in MUTATIONS],
)
def test_a_planted_bug_is_found(name: str) -> None:
    found = replay(MUTATIONS[name], SEEDS.get(name, 1))
    assert isinstance(found.result, Verdict), str(found)


@pytest.mark.sim_long
def test_half_of_the_recorded_seeds_find_their_bugs_without_invariants() -> None:
    """So responses and contents alone, which are all that a chaos run sees, show many bugs."""
    results = [try_seed(MUTATIONS[name], seed, check_invariants=False) for name, seed in SEEDS.items()]
    assert 2 * sum(isinstance(result, Verdict) for result in results) >= len(results)


@pytest.mark.slow
@pytest.mark.parametrize("scenario", ["", "together"])
def test_late_passes_and_bursts_reach_a_deposed_leader(scenario: str) -> None:
    """Without the invariant that names the cause, the node fails as a real one would."""
    bug = MUTATIONS["role_changes_in_the_next_pass"]
    bug = bug._replace(aim=bug.aim._replace(scenario=scenario))
    results = (try_seed(bug, seed, check_invariants=False) for seed in range(1, 11))
    assert any(each and each.text.startswith("KeyError") for each in results)


def test_a_replay_goes_on_past_seeds_that_miss_the_bug_or_have_an_accident() -> None:
    results = [None, Accident("TypeError"), Verdict("stale read"), None]
    with patch("tests.sim.planted.replay.try_seed", side_effect=results):
        assert replay(Mutation("bug", 0, "", nullcontext), 7) == (Verdict("stale read"), 9)


def test_a_seed_that_fails_without_the_bug_too_has_not_found_it() -> None:
    with patch("tests.sim.planted.replay.try_seed", return_value=Verdict("stale read")):
        found = replay(Mutation("bug", 0, "", nullcontext), 8)
    assert found.result == Accident("it fails without the bug: stale read")


# ---- what is no find


def transfer() -> None:
    bank = Bank()
    answer = bank.transfer(N3)
    bank.script.run(3.0)
    assert answer.status == 200, "the transfer fails"
    assert bank.balances() == [OPENING - 1, OPENING + 1, OPENING]


def bug_that_patches(owner: type, method: str, replacement: object, sign: str = "") -> Mutation:
    plant = partial(patch.object, owner, method, replacement)
    aim = Aim(faults=(), clients=("transactions",), fault_s=1.0)
    return Mutation("broken", 0, "", plant, aim, "tests/sim/planted/test_planted.py::transfer", sign)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("owner", "method"),
    [(Machine, "apply_slice"), (Wal, "append"), (Transactions, "_resend"), (Host, "no_such_method")],
    ids=["on the loop", "in a thread", "in a coroutine", "when it is planted"],
)
def test_a_patch_that_merely_raises_is_not_found(owner: type, method: str) -> None:
    bug = bug_that_patches(owner, method, lambda: None)
    for result in (try_staged(bug), try_seed(bug, 2)):
        assert isinstance(result, Accident)
        assert result.text.startswith(("TypeError", "AttributeError"))


def test_an_exception_that_the_node_only_logs_is_no_verdict() -> None:
    bug = bug_that_patches(Database, "find", lambda: None)
    result = try_seed(bug._replace(aim=Aim("redis", faults=(), clients=("moves",), fault_s=1.0)), 2)
    assert isinstance(result, Accident)
    assert result.text.startswith("TypeError")


def test_an_assert_of_the_node_is_no_verdict() -> None:
    names: dict[str, object] = {}
    exec(compile("def apply(*_, **__): assert False", inspect.getfile(Machine), "exec"), names)
    result = try_staged(bug_that_patches(Machine, "apply_slice", names["apply"]))
    assert isinstance(result, Accident)
    assert result.text.startswith("AssertionError")


@pytest.mark.slow
def test_an_assertion_of_the_staged_test_is_a_verdict_if_it_is_the_expected_one() -> None:
    bug = bug_that_patches(Bank, "balances", lambda bank: [])
    assert isinstance(try_staged(bug), Verdict)
    assert isinstance(try_staged(bug._replace(sign="the transfer fails")), Accident)
