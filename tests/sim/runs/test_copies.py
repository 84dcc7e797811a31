"""Seeds that compare copies with their source, and the tests that keep their oracle complete."""

import re
from random import Random
from unittest.mock import patch

import pytest

from kvstore.store import commands
from tests.sim.__main__ import report, run_seed
from tests.sim.runs.copies.differences import MAY_DIFFER
from tests.sim.runs.copies.scenario import Copies
from tests.sim.runs.copies.workload import ACTIONS, NOT_BY_CLIENTS, Workload, op_names
from tests.sim.runs.scenario import FAULT_PHASE_S, SHORT_FAULT_PHASE_S
from tests.sim.stages.script import Script
from tests.sim.world.large_commands import small_parts
from tests.sim.world.threads import Program
from tests.support.releases import PROJECT


@pytest.mark.parametrize(
    ("seed", "fault_s"),
    [
        (5, 2.0),
        pytest.param(1, SHORT_FAULT_PHASE_S, marks=pytest.mark.slow),
        *(pytest.param(seed, FAULT_PHASE_S, marks=pytest.mark.sim_long) for seed in range(1, 101)),
    ],
)
def test_a_backup_an_archive_and_a_standby_equal_their_source_at_their_cuts(seed, fault_s):
    outcome = run_seed(seed, fault_s, kind=Copies)
    assert not outcome.failures, report(outcome, fault_s) + " --copies"
    assert outcome.counts.keys() >= {"backups_compared", "moments_compared", "standbys_compared"}


@pytest.mark.slow
def test_a_seed_replays_although_kvctl_has_threads_and_files():
    first, second = (run_seed(4, 2.0, kind=Copies) for _ in range(2))
    assert first == second


def test_the_oracle_allows_exactly_the_differences_that_the_manual_lists():
    page = (PROJECT / "docs/reference/copies.md").read_text()
    assert re.findall(r"^\| (.+?) \|", page, re.M) == ["what", *MAY_DIFFER]


def test_every_op_has_an_action_or_a_reason_to_have_none():
    names = set(op_names().values())
    reasons = {name: NOT_BY_CLIENTS.keys() & {name, name.partition(".")[0] + "."} for name in names}
    assert {name for name in names if not reasons[name]} == ACTIONS.keys(), "see copies/workload.py"
    assert set().union(*reasons.values()) == NOT_BY_CLIENTS.keys()


@pytest.mark.slow
def test_the_actions_bring_all_their_ops_into_the_log():
    script, names, unseen, payload = Script(nodes=1, shards=16), op_names(), set(ACTIONS), commands.payload

    def noted(clock_ms, proposed):
        unseen.difference_update(names.get(code) for each in proposed for code in commands.parts_used(each))
        return payload(clock_ms, proposed)

    script.start()
    script.run(2.0)
    workload, program = Workload(script.cluster, Random(1)), Program(script.world)
    program.spawn(lambda: (workload.prepare(), *(program.spawn(workload.run) for _ in range(5))))
    with patch.object(commands, "payload", noted), small_parts():
        script.world.run_while(lambda: bool(unseen), 120.0, 1.0)
    program.kill()
    assert not unseen
