"""The simulator finds the planted bugs: a few by default, all of them in the long tests."""

from __future__ import annotations

import inspect
from collections.abc import Iterator

import pytest

from tests.sim.mutations import MUTATIONS
from tests.sim.planted import hunt, stage, staged_test_of
from tests.sim.scenario import SHORT_FAULT_PHASE_S

SOON = (
    "acknowledges_before_sync",
    "applied_index_ahead_of_data",
    "own_clock_in_state",
    "sessions_ignored",
    "sessions_lost_at_restart",
)
"""Bugs that the first few short seeds find. `python -m tests.sim.planted` prints the seed for each."""
SEEDS = range(1, 201)


@pytest.fixture(autouse=True)
def _quiet(caplog: pytest.LogCaptureFixture) -> Iterator[None]:
    with caplog.at_level(100):
        yield


@pytest.mark.slow
@pytest.mark.parametrize("name", SOON)
def test_planted_bug_is_found_soon(name: str) -> None:
    found = hunt(MUTATIONS[name], range(1, 9), fault_s=SHORT_FAULT_PHASE_S)
    assert found.seed is not None


def test_every_pitfall_has_a_planted_bug() -> None:
    planted = {mutation.pitfall for mutation in MUTATIONS.values()}
    assert set(range(1, 26)) <= planted


@pytest.mark.parametrize("name", MUTATIONS)
def test_what_a_planted_bug_patches_is_there(name: str) -> None:
    with MUTATIONS[name].plant():
        pass
    if MUTATIONS[name].shown_by:
        assert not inspect.signature(staged_test_of(MUTATIONS[name])).parameters


@pytest.mark.sim_long
@pytest.mark.timeout(3600)
@pytest.mark.parametrize("name", MUTATIONS)
def test_planted_bug_is_found_within_200_seeds(name: str) -> None:
    assert (stage(MUTATIONS[name]) or hunt(MUTATIONS[name], SEEDS)).seed is not None


@pytest.mark.sim_long
@pytest.mark.timeout(7200)
def test_half_of_the_planted_bugs_show_without_invariants() -> None:
    """Run seed after seed until half of the bugs have shown. Some never show from outside."""
    hidden = dict(MUTATIONS)
    for seed in SEEDS:
        for name, mutation in list(hidden.items()):
            if hunt(mutation, [seed], check_invariants=False).seed is not None:
                del hidden[name]
        if 2 * len(hidden) <= len(MUTATIONS):
            return
    pytest.fail(f"hidden from outside: {', '.join(hidden)}")
