"""Seeds with everything at once, and the planted bugs that their check of no harm finds."""

from functools import partial

import pytest
from msgspec.structs import replace

from kvstore.node.moves.driver import Moves
from tests.sim.__main__ import report, run_seed
from tests.sim.checks.coverage import Coverage
from tests.sim.planted.bugs import MUTATIONS
from tests.sim.planted.replay import replay
from tests.sim.planted.verdicts import Verdict
from tests.sim.runs.aim import Aim
from tests.sim.runs.scenario import FAULT_PHASE_S, SHORT_FAULT_PHASE_S
from tests.sim.runs.together.harm import NoHarm
from tests.sim.runs.together.scenario import PARTS, Together
from tests.support.shares import always

BUGS = {
    "wrong_replica_answers": ("wrong_value scrub", "known to be wrong"),
    "wrong_replica_gives_snapshots": ("wrong_value scrub stranded", "is copied from"),
    "copy_outvotes_the_right_replica": ("wrong_value behind patrol", "is right, but condemned"),
    "no_periodic_comparison": ("wrong_value patrol", "a replica is wrong"),
    "repair_without_comparison": ("wrong_value damage backup", "no right majority|built from a wrong"),
    "promotion_without_comparison": ("wrong_value move", "built from a wrong"),
    "lowering_without_comparison": ("wrong_value replication", "drops the right copy"),
    "vote_given_up_without_room": ("full damage scrub", "no room for its rebuild"),
    "conversion_without_scrub": ("damage conversion", "a scrub would have found"),
    "background_work_over_damage": ("damage conversion scrub down", "a conversion halts"),
    "role_changes_in_the_next_pass": ("late bursts", "lags behind its core"),
    "watches_without_reserve": ("greed", "locked out"),
    "scan_keeps_its_permit": ("greed", "stands still"),
    "any_fence_frees": ("freeing", "ended twice|nobody freed"),
    "every_worker_puts_the_slot": ("schedules", "was put twice"),
    "restart_starts_conversion": ("conversion", "a restart starts"),
    "can_stop_ignores_full_disks": ("full stop", "stopped taking writes"),
    "switchover_to_full_standby": ("mirror", "not exactly one site"),
}
"""For each planted bug: the parts that it needs, and a pattern in the verdict."""
CORPUS = (
    760004,
    760038,
    900126,
    1388015,
    4163807,
    4163985,
    9100011,
    9100019,
    9400005,
    9400008,
    9700006,
    9800156,
    22420067,
)
"""Seeds that once failed."""


def test_the_summary_counts_the_pairs_that_were_at_work_together():
    aim = Aim(faults=("http", "wrong_value"), nodes=3)
    outcome, total = run_seed(2, SHORT_FAULT_PHASE_S, kind=partial(Together, aim=aim)), Coverage()
    assert not outcome.failures
    assert (outcome.overlaps["wrong_value + http"], outcome.overlaps["down + http"]) == (1, 0)
    total.add(outcome)
    assert "down + http" in total.summary(1.0).partition("NEVER OVERLAPPED")[2]
    total.add(replace(outcome, overlaps=dict.fromkeys(outcome.overlaps, 1)))
    assert total.summary(1.0).endswith("every pair overlapped")


@pytest.mark.slow
@pytest.mark.parametrize("seed", [2, 4, 7, *map(always, CORPUS)])
def test_mechanisms_that_overlap_do_no_harm(seed):
    outcome = run_seed(seed, kind=Together)
    assert not outcome.failures, report(outcome, FAULT_PHASE_S) + " --together"


@pytest.mark.slow
def test_a_change_of_voters_is_not_excused_once_the_broken_link_could_be_noticed(monkeypatch):
    """In this seed a leader removes a voter just after a link has broken. Here it waits half a second."""
    keeps_majority, watch = Moves._keeps_majority, NoHarm.watch
    checks: list[NoHarm] = []

    def late_and_blind(self, replica, change):
        since_s = checks[0]._world.now - checks[0].link_broke_at
        return since_s > 0.5 if since_s < 3.0 else keeps_majority(self, replica, change)

    monkeypatch.setattr(NoHarm, "watch", lambda self, process: checks.append(self) or watch(self, process))
    monkeypatch.setattr(Moves, "_keeps_majority", late_and_blind)
    outcome = run_seed(22420067, kind=Together)
    assert any("has stopped taking writes" in each for each in outcome.failures), outcome.failures


@pytest.mark.slow
def test_a_seed_with_all_parts_replays_exactly():
    kind = partial(Together, aim=Aim(faults=tuple(PARTS)))
    first, second = (run_seed(1, SHORT_FAULT_PHASE_S, kind=kind) for _ in range(2))
    assert not first.failures
    assert first == second


def test_the_listed_bugs_are_planted():
    assert BUGS.keys() <= MUTATIONS.keys()


@pytest.mark.sim_long
@pytest.mark.parametrize("name", BUGS)
def test_seeds_find_a_planted_bug(name):
    parts, sign = BUGS[name]
    aim = Aim("together", tuple(parts.split()), fault_s=FAULT_PHASE_S, nodes=4 if "move" in parts else 3)
    found = replay(MUTATIONS[name]._replace(aim=aim, shown_by="", sign=sign), 1)
    print(name, found)
    assert isinstance(found.result, Verdict), str(found)
