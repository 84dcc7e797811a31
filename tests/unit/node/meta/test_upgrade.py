"""The cluster's feature level: where it is stored, how nodes follow it, and how it is raised irreversibly."""

from unittest.mock import patch

import msgspec
import pytest
from msgspec.structs import replace

from kvstore import __version__
from kvstore.levels import OLDEST
from kvstore.node.boot.identity import VERSION, DataDirectory, DirectoryRefused
from kvstore.node.features import SUPPORTED
from kvstore.node.parts.member import Member
from kvstore.types import META_SHARD, NodeId
from kvstore.wire import peer
from tests.sim.stages.script import N1, N2, N3, Script
from tests.support.packed_queries import ask_packed


def upgrade_node(script: Script, name: NodeId, supported: int = SUPPORTED) -> None:
    script.kill(name)
    script.cluster.machines[name].supported = supported
    script.restart(name)
    script.run(2.5)


@pytest.fixture
def old() -> Script:
    """A cluster that was founded by the previous release. n1 has been upgraded."""
    script = Script(nodes=4, level=OLDEST)
    script.start()
    upgrade_node(script, N1)
    return script


def levels(script: Script) -> list[int]:
    return [process.node.features.level for process in script.cluster.processes.values()]


def meta_keys(script: Script) -> list[bytes]:
    machine = script.replica(N1, META_SHARD).machine
    return [row[0] for row in ask_packed(machine, ["scan", b"", None, {}])[0]]


def upgrade(script: Script, name: NodeId = N1) -> tuple[int, dict[str, object]]:
    answer = script.ask(name, "POST", "/v1/cluster/upgrade")
    return answer.status, msgspec.json.decode(answer.body)


def test_a_new_cluster_begins_at_its_release_and_has_a_record_of_every_node() -> None:
    script = Script()
    script.start()
    script.run(1.0)
    assert levels(script) == [SUPPORTED] * 3
    assert meta_keys(script) == [b"level", b"node/n1", b"node/n2", b"node/n3", b"settings"]
    (row,) = ask_packed(script.replica(N1, META_SHARD).machine, ["gets", [b"node/n2"]])
    record = msgspec.json.decode(row[0])
    assert record["directory"] == script.process(N2).node.resources.directory.identity.directory.hex()
    assert (record["client"], record["host"], record["release"]) == ("10.0.0.2:7400", "h2", __version__)
    assert upgrade(script) == (200, {"feature_level": SUPPORTED})


@pytest.mark.slow
def test_a_record_is_written_only_when_it_changes() -> None:
    script = Script()
    script.start()
    script.run(1.0)
    before = script.replica(N1, META_SHARD).machine.revision
    script.kill(N2)
    script.restart(N2)
    script.run(3.0)
    assert script.replica(N1, META_SHARD).machine.revision == before


@pytest.mark.slow
def test_nothing_new_is_written_while_a_node_is_too_old_and_it_is_named(old: Script) -> None:
    upgrade_node(old, N2)
    upgrade_node(old, N3)
    status, problem = upgrade(old)
    assert (status, problem["code"]) == (409, "not-upgradable")
    assert (problem["too_old"], problem["unreachable"]) == ({"n4": "0.10.0"}, [])
    assert "n4 runs release 0.10.0" in str(problem["detail"])
    assert levels(old) == [OLDEST] * 4
    directories = [each.node.resources.directory for each in old.cluster.processes.values()]
    assert [each.identity.version for each in directories] == [VERSION + OLDEST] * 4


def test_a_node_that_does_not_answer_is_named(old: Script) -> None:
    for name in (N2, N3):
        upgrade_node(old, name)
    old.kill(NodeId("n4"))
    status, problem = upgrade(old)
    assert (status, problem["unreachable"]) == (409, ["n4"])


@pytest.mark.slow
def test_the_level_reaches_every_node_and_its_disk(old: Script) -> None:
    for name in (N2, N3, NodeId("n4")):
        upgrade_node(old, name)
    assert upgrade(old, NodeId("n4")) == (200, {"feature_level": SUPPORTED})
    old.run(1.0)
    assert levels(old) == [SUPPORTED] * 4
    assert meta_keys(old) == [b"level", b"node/n1", b"node/n2", b"node/n3", b"node/n4", b"settings"]
    old.kill(N1)
    old.part(N1)
    old.restart(N1)
    assert old.process(N1).node.features.level == SUPPORTED


def test_a_restarted_node_goes_by_the_level_before_its_replicas_are_open() -> None:
    """Regression: requests arrive as soon as a node listens, and it answered that it had no rate limits."""
    script = Script()
    script.start()
    script.run(1.0)
    script.kill(N1)
    with patch.object(Member, "_settle", lambda member: None):
        script.restart(N1)
    assert levels(script) == [SUPPORTED] * 3


@pytest.mark.slow
def test_a_level_that_is_heard_of_before_the_replicas_are_open_reaches_the_disk_too(old: Script) -> None:
    for name in (N2, N3, NodeId("n4")):
        upgrade_node(old, name)
    assert upgrade(old)[0] == 200
    old.kill(N1)
    # As if the node was down when the level rose, and now waits out an older promise before hosting.
    held = DataDirectory.open(old.cluster.machines[N1].files, "/data", "sim", N1)
    assert held.identity.accepted is not None
    held.save_with(accepted=replace(held.identity.accepted, level=OLDEST), election_ms=2000)
    held.release()
    old.restart(N1)
    old.run(3.0)
    assert old.process(N1).node.resources.directory.identity.level == SUPPORTED


@pytest.mark.slow
def test_a_node_with_a_minimum_level_cannot_go_back_while_the_level_is_still_being_raised(
    old: Script,
) -> None:
    """The check of the releases is stale by the time the level is written, so each node first persists its
    minimum feature level."""
    for name in (N2, N3, NodeId("n4")):
        upgrade_node(old, name)
    old.network.sift = lambda source, target, message: (
        None
        if isinstance(message, peer.StatusReply) and message.min_level > OLDEST and source == N3
        else message
    )
    status, problem = upgrade(old)
    assert (status, problem["unreachable"]) == (409, ["n3"])
    assert levels(old) == [OLDEST] * 4
    old.kill(N3)
    old.cluster.machines[N3].supported = OLDEST
    refusal = old.try_to_start(N3)
    assert isinstance(refusal, DirectoryRefused)
    assert "run release 0.11.0 or later" in str(refusal)
    old.mend()
    old.cluster.machines[N3].supported = SUPPORTED
    old.restart(N3)
    old.run(2.5)
    assert upgrade(old)[0] == 200


@pytest.mark.slow
def test_a_level_that_was_written_before_its_writer_died_is_found_by_the_others(old: Script) -> None:
    for name in (N2, N3, NodeId("n4")):
        upgrade_node(old, name)
    pending = old.send(N1, "POST", "/v1/cluster/upgrade")
    old.run_until(lambda: old.process(N1).node.cluster_map.level == SUPPORTED, 5.0, "the level is written")
    old.kill(N1)
    old.run(3.0)
    assert not pending.is_done or pending.status != 409
    assert levels(old) == [SUPPORTED] * 3


@pytest.mark.slow
def test_a_node_whose_join_has_failed_does_not_hold_up_the_upgrade() -> None:
    script = Script(level=OLDEST)
    script.start()
    for name in (N1, N2, N3):
        upgrade_node(script, name, SUPPORTED)
    said = {"id": "n4", "directory": "ab" * 16, "client": "10.0.0.4:7400", "peer": "10.0.0.4:7500"}
    said |= {"release": "0.10.0", "feature_level": OLDEST, "host": "h4"}
    assert script.ask(N1, "POST", "/v1/nodes", msgspec.json.encode(said)).status == 201
    script.run(1.0)
    assert upgrade(script) == (200, {"feature_level": SUPPORTED})


@pytest.mark.slow
def test_the_upgrade_waits_for_a_node_that_is_slow_to_save_its_minimum_level(old: Script) -> None:
    for name in (N2, N3, NodeId("n4")):
        upgrade_node(old, name)
    old.network.sift = lambda source, target, message: (
        None
        if isinstance(message, peer.StatusReply) and message.min_level > OLDEST and source == N3
        else message
    )
    old.world.after(1.5, old.mend)
    assert upgrade(old) == (200, {"feature_level": SUPPORTED})
