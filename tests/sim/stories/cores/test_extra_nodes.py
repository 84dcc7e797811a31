"""A main node adds and removes extra nodes, whatever happens to its process and its disk."""

import re
from collections.abc import Callable
from itertools import count

import pytest

from kvstore.node.meta import map_updater
from kvstore.types import NodeId
from tests.sim.runs.scenario import SHORT_LOGS
from tests.sim.stages import recovering
from tests.sim.stages.cores import CORES, Machines
from tests.sim.stages.script import N1, N2, N3, Worst
from tests.support.sim_files import Crashed

EXTRA = NodeId("n1+2")


@pytest.mark.slow
def test_cores_are_added_and_removed_and_no_id_is_used_twice() -> None:
    story = Machines(1, 1, 1, shards=4)
    for cores, nodes in ((3, ["n1", "n1+2", "n1+3"]), (1, ["n1"]), (2, ["n1", "n1+4"])):
        story.of[N1].restart(cores)
        assert story.rest().of[N1].nodes() == nodes
    assert story.directories() == ["2"]
    assert story.order("POST", "/v1/nodes/n1+2/drain?undo=1")[0] == 409


@pytest.mark.slow
def test_a_single_machine_leads_one_shard_on_each_core() -> None:
    story = Machines(4, shards=4).rest()
    assert sorted(map(story.leader, range(4))) == story.of[N1].nodes()


@pytest.mark.slow
def test_the_leaders_spread_over_cores_and_machines() -> None:
    story = Machines(2, 2, 2, shards=4).rest()

    def is_spread() -> bool:
        leaders = {*filter(None, map(story.leader, range(4)))}
        return len(leaders) == 4 and len({each[:2] for each in leaders}) == 3

    assert story.world.run_while(lambda: not is_spread(), 20.0, 0.2)


@pytest.mark.slow
def test_a_core_that_is_wanted_again_during_its_drain_gets_a_new_node() -> None:
    story = Machines(2, 1, 1).rest()
    story.of[N1].restart(1)
    story.run_until(lambda: bool(story.process(N2).node.cluster_map.going()), 10.0, "the drain begins")
    status, problem = story.order("POST", "/v1/nodes/n1+2/drain?undo=1", at=N2)
    assert (status, "cannot be undone" in problem["detail"]) == (409, True)
    story.of[N1].restart(2)
    assert story.rest().of[N1].nodes() == ["n1", "n1+3"]


def crashes_at(story: Machines, step: int, is_over: Callable[[], bool], *, power_loss: bool) -> bool:
    """End n1 before that one of its changes to the cores' directories. False if there are fewer."""
    steps = count()

    def on_step(kind: str, path: str) -> None:
        if kind != "read" and path.startswith(CORES) and next(steps) == step:
            raise Crashed

    story.cluster.machines[N1].files.on_step = on_step
    try:
        story.run_until(is_over, 25.0, "the change ends")
    except Crashed:
        story.cluster.kill(N1, power_loss=power_loss, fate=Worst())
        return True
    return False


@pytest.mark.slow
@pytest.mark.parametrize(("power_loss", "cores"), [(True, 2), (False, 1)])
def test_adding_a_core_is_finished_or_undone_after_a_crash_at_each_step(power_loss: bool, cores: int) -> None:
    for step in count():
        story = Machines(1, shards=1)
        story.of[N1].restart(2)
        if not crashes_at(story, step, lambda s=story: EXTRA in s.cluster.processes, power_loss=power_loss):
            break
        story.of[N1].restart(cores)
        story.run(2.0)
        assert story.rest().members() == [N1, EXTRA][:cores], step
    assert step > 15


@pytest.mark.slow
@pytest.mark.parametrize(("power_loss", "cores"), [(False, 1), (True, 2)])
def test_a_removed_node_leaves_no_files_after_a_crash_at_each_step(power_loss: bool, cores: int) -> None:
    for step in count():
        story = Machines(2).rest()
        story.of[N1].restart(1)
        if not crashes_at(story, step, lambda s=story: not s.directories(), power_loss=power_loss):
            break
        story.of[N1].restart(cores)
        story.run(2.0)
        assert story.rest().directories() == ["2"][: cores - 1], step
    assert step > 4


@pytest.mark.slow
def test_an_admission_before_a_power_cut_is_continued_under_the_same_id() -> None:
    story = Machines(1, 1, 1)
    story.of[N1].restart(2)
    story.crash_at_step(N1, 0, f"{CORES}/2/{map_updater.FILE}")
    story.run_through_crashes(8.0)
    assert EXTRA in story.members(N2)
    story.of[N1].start()
    assert story.of[N1].nodes() == [N1]
    assert story.rest().of[N1].nodes() == [N1, EXTRA], "another id is taken"


@pytest.mark.slow
def test_a_damaged_directory_does_not_keep_a_node_that_never_ran() -> None:
    story = Machines(1, 1, 1)
    story.of[N1].restart(2)
    story.crash_at_step(N1, 0, f"{CORES}/2/{map_updater.FILE}")
    story.run_through_crashes(8.0)
    assert EXTRA in story.members(N2)
    story.of[N1].files.flip(f"{CORES}/2/identity", 20)
    story.of[N1].start()
    assert story.rest().of[N1].nodes() == [N1, "n1+3"]


@pytest.mark.slow
def test_the_node_of_a_lost_directory_is_replaced_without_a_command() -> None:
    story = Machines(2, 1, 1).rest()
    story.kill(EXTRA)
    story.of[N1].files.remove_tree(f"{CORES}/2")
    assert story.rest().of[N1].nodes() == ["n1", "n1+3"]


@pytest.mark.slow
@pytest.mark.parametrize("damage", ["no log", "no identity", "bad identity"])
def test_a_damaged_node_is_replaced_once_it_is_declared_dead_and_its_files_are_kept(damage: str) -> None:
    story = Machines(2, 1, 1).rest()
    files = story.of[N1].files
    story.process(EXTRA).node.maintenance._settings = SHORT_LOGS
    story.run_until(lambda: bool(files.list(f"{CORES}/2/tablets")), 10.0, "its tablet is flushed")
    story.of[N1].stop()
    if damage == "no log":
        files.remove_tree(f"{CORES}/2/wal")
    elif damage == "no identity":
        files.remove(f"{CORES}/2/identity")
    else:
        files.flip(f"{CORES}/2/identity", 20)
    story.of[N1].restart(3)
    story.run(6.0)
    assert story.failed_checks(N1) == {"other_cores": "n1+2 does not answer"}
    assert damage == "no log" or "kvctl node rm --dead n1+2" in story.warning()
    assert "n1+3" in story.cluster.processes, "the other cores do not wait"
    assert story.order("DELETE", "/v1/nodes/n1+2?dead=1")[0] == 202
    assert story.rest().of[N1].nodes() == ["n1", "n1+3", "n1+4"]
    *_, kept = story.directories()
    assert kept.startswith("removed-n1+2" if damage == "no log" else "removed-core-2-")
    assert files.list(f"{CORES}/{kept}/tablets")


@pytest.mark.slow
def test_beside_a_damaged_directory_the_node_of_a_lost_one_waits_for_the_operator() -> None:
    story = Machines(3, 1, 1).rest()
    machine = story.of[N1]
    machine.stop()
    machine.files.flip(f"{CORES}/2/identity", 20)
    machine.files.remove_tree(f"{CORES}/3")
    machine.start()
    for node, *others in (["n1+2", "n1+3"], ["n1+3"]):
        story.run(10.0)
        assert re.findall(r"kvctl node rm --dead (\S+) --no-wait", story.warning()) == [node, *others]
        assert story.order("DELETE", f"/v1/nodes/{node}?dead=1")[0] in (200, 202)
    assert story.rest().of[N1].nodes() == ["n1", "n1+4", "n1+5"]


@pytest.mark.slow
def test_the_log_of_a_node_that_a_recovery_removed_is_kept_even_without_tablets() -> None:
    story = Machines(2, 1, 1).rest()
    files = story.of[N1].files
    story.of[N1].held.add(EXTRA)
    story.kill(EXTRA)
    story.of[N3].lose()
    files.remove_tree(f"{CORES}/2/tablets")
    story.run(5.0)
    recovering.recover(story, dead=[EXTRA, N3])
    story.run_until(lambda: "n1+3" in story.cluster.processes, 20.0, "a new node takes the core")
    assert files.list(f"{CORES}/removed-n1+2/wal")


def test_a_core_is_added_only_when_the_disk_has_room() -> None:
    story = Machines(1)
    story.of[N1].files.capacity_bytes = story.cluster.config.storage.free_bytes_min
    story.of[N1].restart(2)
    story.run(3.0)
    assert "MiB free, expected" in story.warning()
    assert (story.members(), story.directories()) == ([N1], [])
    story.of[N1].files.capacity_bytes = None
    assert story.rest().warning() == ""


@pytest.mark.slow
def test_a_disk_error_at_any_step_only_delays_a_core() -> None:
    for kind in ("create", "write", "datasync", "rename", "sync_dir"):
        for after in range(3):
            story = Machines(1, shards=1)
            story.cluster.machines[N1].files.fail(kind, after=after, path_part=CORES)
            story.of[N1].restart(2)
            story.run_until(lambda s=story: bool(s.warning()), 10.0, "the error is reported")
            assert (story.rest().members(), story.exits) == ([N1, EXTRA], [])
