"""Seeds with everything at once, and the planted bugs that their check of no harm finds."""

import math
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
from tests.sim.runs.together.conditions import BrokenLink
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
@pytest.mark.parametrize("could_be_noticed", [True, False])
def test_a_change_of_voters_is_not_excused_once_the_broken_link_could_be_noticed(
    monkeypatch, could_be_noticed
):
    """A link breaks when leaders want to remove a voter, and they do so half a second later or more. The
    control shows that the run has a change to excuse."""
    keeps_majority, watch, break_link = Moves._keeps_majority, NoHarm.watch, BrokenLink.run
    checks: list[NoHarm] = []
    removing: set[NoHarm] = set()

    def late_and_blind(self, replica, change):
        harm = checks[-1]
        since_s = harm._world.now - harm.link_broke_at
        if not change.removed or 3.0 < since_s < math.inf:
            return keeps_majority(self, replica, change)
        removing.add(harm)
        return 0.5 < since_s <= 3.0

    def at_a_removal(self):
        if self.site.wait_for(lambda: self.harm in removing):
            break_link(self)

    monkeypatch.setattr(NoHarm, "watch", lambda self, process: checks.append(self) or watch(self, process))
    monkeypatch.setattr(Moves, "_keeps_majority", late_and_blind)
    monkeypatch.setattr(BrokenLink, "run", at_a_removal)
    blows, blow = [], NoHarm.blow
    monkeypatch.setattr(NoHarm, "blow", lambda self, what: blows.append(what) or blow(self, what))
    if not could_be_noticed:
        monkeypatch.setattr("tests.sim.runs.together.harm.UNHEARD_S", 3.0)
    for seed in (1, 2, 3):
        run_seed(seed, kind=partial(Together, aim=Aim(faults=("replication", "broken_link"), nodes=3)))
    assert any("before the broken link could be noticed" in each for each in blows) != could_be_noticed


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
