"""Each node of a machine answers probes and scrapes for all of them."""

import re

import pytest

from kvstore.types import NodeId, node_of
from tests.sim.stages.cores import Machines
from tests.sim.stages.script import N1, N2, N3

EXTRA = NodeId("n1+2")


def wait_until_ready(story: Machines) -> None:
    story.run_until(lambda: not story.failed_checks(N1), 10.0, "the machine is ready")
    assert not story.process(EXTRA).node.health.own_problem(), "the machine is ready before its core"


@pytest.mark.slow
def test_a_restarted_machine_is_ready_only_when_all_its_cores_are() -> None:
    story = Machines(2, 1, 1).rest()
    story.of[N1].held.add(EXTRA)
    story.of[N1].restart(2)
    assert not story.world.run_while(lambda: bool(story.failed_checks(N1)), 4.0)
    status, problem = story.order("GET", "/readyz")
    assert (status, problem["failed"]) == (503, ["other_cores"])
    story.of[N1].held.clear()
    wait_until_ready(story)


@pytest.mark.slow
def test_the_last_report_of_a_killed_core_does_not_count_for_its_next_process() -> None:
    story = Machines(2, 1, 1).rest()
    wait_until_ready(story)
    story.kill(EXTRA)
    assert story.failed_checks(N1) == {"other_cores": "n1+2 does not answer"}
    story.cut(EXTRA, N1)
    story.restart(EXTRA)
    story.run(0.01)
    assert "other_cores" in story.failed_checks(N1), "the machine is ready before its core"
    story.mend()
    wait_until_ready(story)


@pytest.mark.slow
@pytest.mark.parametrize("seed", [1, 3])
@pytest.mark.parametrize("others", [(), (1, 1)], ids=["one machine", "three machines"])
def test_a_machine_stays_ready_while_cores_are_added_and_removed(others: tuple[int, ...], seed: int) -> None:
    story = Machines(1, *others, shards=4, seed=seed).rest()
    check_invariants = story.world.after_event

    def check_readiness() -> None:
        if story.cluster.last_active is story.process(N1):
            assert not story.failed_checks(N1)
        check_invariants()

    for cores in (3, 1):
        story.world.after_event = check_invariants
        story.of[N1].restart(cores)
        story.run_until(lambda: not story.failed_checks(N1), 10.0, "the machine is ready")
        story.world.after_event = check_readiness
        story.rest()


@pytest.mark.slow
def test_a_shard_without_a_majority_leaves_a_machine_ready_unless_that_is_cut_off() -> None:
    story = Machines(2, 2, 2).rest()
    wait_until_ready(story)
    [replica] = story.process(EXTRA).replicas()
    for node in sorted({*map(node_of, replica.core.configuration.voters)} - {EXTRA}):
        story.part(node)
    story.run(5.0)
    assert replica.core.leader is None
    assert story.failed_checks(N1) == story.failed_checks(EXTRA) == {}
    for node in (N1, EXTRA):
        story.part(node, *story.of[N2].nodes(), *story.of[N3].nodes())
    story.run(6.0)
    assert story.failed_checks(N1).keys() == {"leaders_known", "other_cores"}


def test_a_scrape_has_all_cores_and_names_one_that_hangs() -> None:
    story = Machines(2).rest()

    def scrape(node: NodeId, name: str) -> dict[str, float]:
        text = story.ask(node, "GET", "/metrics").body.decode()
        samples = re.findall(rf'^{name}{{.*node="(.+?)".*}} (\S+)$', text, re.MULTILINE)
        return {label: float(value) for label, value in samples}

    for node in (N1, EXTRA):
        assert scrape(node, "kv_core_up") == scrape(node, "kv_build_info") == {N1: 1, EXTRA: 1}
    story.process(EXTRA).runtime.paused_until = story.world.now + 10.0
    assert scrape(N1, "kv_core_up") == {N1: 1, EXTRA: 0}
    assert scrape(N1, "kv_build_info") == {N1: 1}
    assert story.failed_checks(N1) == {"other_cores": "n1+2 does not answer"}
