"""The cluster as a node sees it, and the transfer of leadership, on simulated nodes."""

from collections.abc import Coroutine
from functools import partial
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest

from kvstore import __version__
from kvstore.base.runtime.promises import spawn
from kvstore.errors import InvalidArgument, NoLeader, NotFound
from kvstore.node.features import SUPPORTED
from kvstore.node.replication.status import newest_leaders
from kvstore.rules.access.caller import UNRESTRICTED
from kvstore.service.cluster.control import ClusterControl
from kvstore.service.view.node_view import NodeView
from kvstore.types import META_SHARD, NodeId, ReplicaId, ShardId, Term
from tests.sim.stages.script import N1, N2, N3, SHARD, Script


@pytest.fixture
def script() -> Script:
    script = Script(nodes=4, shards=4)
    script.start()
    script.run(1.0)
    return script


def view_of(script: Script, name: NodeId = N1) -> NodeView:
    process = script.process(name)
    return NodeView(process.node)


def control_of(script: Script, name: NodeId = N1) -> ClusterControl:
    return ClusterControl(script.process(name).node, view_of(script, name))


def wait(script: Script, work: Coroutine[Any, Any, object]) -> object:
    promise = spawn(work)
    script.run_until(lambda: promise.is_done, 8.0, "an answer")
    return promise.result()


class TestRoutes:
    @pytest.mark.slow
    def test_every_node_names_leader_replicas_and_range_of_every_shard(self, script: Script) -> None:
        for name in script.cluster.config.node_ids():
            routes = view_of(script, name).routes()
            assert [row.id for row in routes.shards] == [0, 1, 2, 3]
            assert routes.shards[0].start == "0" * 16
            assert routes.shards[-1].end == "f" * 16
            assert all(len(row.replicas) == 3 for row in routes.shards)
            assert [node.client for node in routes.nodes] == [
                f"10.0.0.{number}:7400" for number in (1, 2, 3, 4)
            ]
            for row in routes.shards:
                is_home = name in row.replicas
                assert (row.clock_ms is not None) == is_home
                assert row.leader == script.leader(row.id) or (row.leader is None and not is_home)

    def test_the_epoch_grows_with_every_election(self, script: Script) -> None:
        view = view_of(script)
        shard = next(iter(script.process(N1).node.host.replicas))
        before = view.epoch()
        others = [name for name in view.nodes_of(shard) if name != script.leader(shard)]
        script.process(N1).node.transfers.ask(shard, others[0])
        script.run(0.5)
        assert view.epoch() > before

    @pytest.mark.slow
    def test_the_epoch_grows_with_the_nodes(self, script: Script) -> None:
        before = view_of(script).epoch()
        assert script.join(NodeId("n5")) == 201
        script.run(0.5)
        assert view_of(script).epoch() > before


class TestCluster:
    @pytest.mark.slow
    def test_a_healthy_cluster(self, script: Script) -> None:
        row = wait(script, view_of(script).cluster())
        assert (row.name, row.health, row.shards_without_leader, row.nodes_down) == ("sim", "ok", [], [])  # type: ignore[attr-defined]
        assert (row.shards, row.nodes, row.replication, row.node) == (4, 4, 3, N1)  # type: ignore[attr-defined]
        identity = script.process(N2).node.boot.identity
        assert identity.cluster_id is not None
        assert row.id == identity.cluster_id.hex()  # type: ignore[attr-defined]

    @pytest.mark.slow
    def test_a_node_down_degrades_it(self, script: Script) -> None:
        script.kill(NodeId("n4"))
        script.run(4.0)
        row = wait(script, view_of(script).cluster())
        assert (row.health, row.nodes_down) == ("degraded", ["n4"])  # type: ignore[attr-defined]
        rows = {each.id: each.up for each in wait(script, view_of(script).nodes())}  # type: ignore[attr-defined]
        assert rows == {"n1": True, "n2": True, "n3": True, "n4": False}

    @pytest.mark.slow
    def test_a_frozen_node_is_down_although_its_connections_last(self, script: Script) -> None:
        script.process(N3).runtime.paused_until = script.world.now + 20.0
        script.run(4.0)
        assert view_of(script)._host.transport.is_connected(N3)
        row = wait(script, view_of(script).cluster())
        assert (row.health, row.nodes_down) == ("degraded", ["n3"])  # type: ignore[attr-defined]
        rows = {each.id: each.up for each in wait(script, view_of(script).nodes())}  # type: ignore[attr-defined]
        assert rows == {"n1": True, "n2": True, "n3": False, "n4": True}

    @pytest.mark.slow
    def test_a_full_disk_degrades_it_and_its_node_says_so(self, script: Script) -> None:
        script.cluster.machines[N2].files.capacity_bytes = 1
        script.run(2.0)
        row = wait(script, view_of(script).cluster())
        assert row.health == "degraded"  # type: ignore[attr-defined]
        [trouble] = row.troubles  # type: ignore[attr-defined]
        assert (trouble.node, trouble.name) == (N2, "disk_space")
        assert "other nodes take the writes" in trouble.detail
        rows = {each.id: each.troubles for each in wait(script, view_of(script).nodes())}  # type: ignore[attr-defined]
        assert rows == {"n1": [], "n2": [trouble], "n3": [], "n4": []}

    def test_every_node_reports_its_release_and_the_record_of_one_that_is_down_does(
        self, script: Script
    ) -> None:
        script.kill(NodeId("n4"))
        rows = wait(script, view_of(script).nodes())
        assert [each.release for each in rows] == [__version__] * 4  # type: ignore[attr-defined]
        row = wait(script, view_of(script).cluster())
        assert row.feature_level == SUPPORTED  # type: ignore[attr-defined]
        assert row.feature_levels == dict.fromkeys(("n1", "n2", "n3"), SUPPORTED) | {"n4": None}  # type: ignore[attr-defined]

    @pytest.mark.slow
    def test_a_shard_without_leader_makes_it_unavailable(self, script: Script) -> None:
        script.kill(N2, N3)
        script.run(4.0)
        row = wait(script, view_of(script).cluster())
        assert row.health == "unavailable"  # type: ignore[attr-defined]
        assert row.shards_without_leader  # type: ignore[attr-defined]

    def test_a_restore_makes_it_unavailable(self, script: Script) -> None:
        begin = msgspec.msgpack.encode({"step": "begin", "id": b"backup"})
        assert (
            script.ask(N1, "POST", "/v1/restore", begin, {"Content-Type": "application/msgpack"}).status
            == 200
        )
        assert wait(script, view_of(script).cluster()).health == "unavailable"  # type: ignore[attr-defined]

    def test_a_meta_shard_without_a_leader_degrades_it(self, script: Script) -> None:
        for process in script.cluster.processes.values():
            status = process.node.replication.status
            status.mine = partial(_without_meta, status.mine)  # type: ignore[method-assign]
        row = wait(script, view_of(script).cluster())
        assert (row.health, row.meta_leader) == ("degraded", None)  # type: ignore[attr-defined]

    @pytest.mark.slow
    def test_a_damaged_replica_degrades_it_and_is_named_in_its_shard(self, script: Script) -> None:
        name, shard = _a_follower(script)
        script.process(name).node.host.halt(script.replica(name, shard), "bad block")
        script.run(0.5)
        row = wait(script, view_of(script).cluster())
        assert row.health == "degraded"  # type: ignore[attr-defined]
        rows = {each.id: each for each in wait(script, view_of(script).shard_rows())}  # type: ignore[attr-defined]
        roles = {replica.node: replica.role for replica in rows[shard].replicas}
        assert roles[name] == "quarantined"
        assert sorted(roles.values()) == ["follower", "leader", "quarantined"]


def _without_meta(mine, number=0, **options):
    status = mine(number, **options)
    return msgspec.structs.replace(status, led=tuple(each for each in status.led if each.shard != META_SHARD))


def _a_follower(script: Script) -> tuple[NodeId, ShardId]:
    process = script.process(N2)
    replica = next(each for each in process.replicas() if each.led_term is None and each.shard != META_SHARD)
    return N2, replica.shard


class TestShards:
    @pytest.mark.slow
    def test_a_row_reports_what_the_leader_knows(self, script: Script) -> None:
        script.fill(N1, 20)
        script.run(1.0)
        rows = {row.id: row for row in wait(script, view_of(script).shard_rows())}  # type: ignore[attr-defined]
        data = [rows[ShardId(shard)] for shard in range(4)]
        assert sum(row.keys for row in data) == 20
        for row in data:
            leader = script.process(row.leader).node.host.replicas[row.id]
            assert (row.term, row.applied) == (leader.core.term, leader.machine.applied)
            assert {replica.match for replica in row.replicas} == {leader.core.last_index}
        assert rows[META_SHARD].start == ""

    @pytest.mark.slow
    def test_the_newest_leader_is_believed(self, script: Script) -> None:
        """A deposed leader that is cut off still claims to lead."""
        name, shard = _a_follower(script)
        leader = script.leader(shard)
        assert leader is not None
        mine = script.process(leader).node.replication.status.mine()
        [row] = [each for each in mine.led if each.shard == shard]
        older = msgspec.structs.replace(row, term=Term(row.term - 1), leader=ReplicaId(f"{name}/1"))
        deposed = msgspec.structs.replace(mine, led=(older,))
        for statuses in ({name: deposed, leader: mine}, {leader: mine, name: deposed}):
            assert newest_leaders(statuses)[shard] == row


class TestTransfer:
    @pytest.mark.slow
    def test_it_ends_once_the_chosen_node_leads(self, script: Script) -> None:
        view = view_of(script)
        holders = view.routes().shards[0].replicas
        to = next(name for name in holders if name != script.leader(0))
        asker = control_of(script, to)
        wait(script, asker.transfer(SHARD, to, script.process(to).runtime.now() + 5.0))
        assert script.leader(0) == to

    def test_unknown_shards_and_nodes_that_are_no_home_are_refused(self, script: Script) -> None:
        view = view_of(script)
        admin = script.process(N1).api.service.admin
        with pytest.raises(NotFound):
            wait(script, admin.transfer(SimpleNamespace(caller=UNRESTRICTED), ShardId(9), N1))  # type: ignore[arg-type]
        stranger = next(
            name for name in script.cluster.config.node_ids() if name not in view.routes().shards[0].replicas
        )
        with pytest.raises(InvalidArgument, match="no voting replica"):
            wait(script, control_of(script).transfer(SHARD, stranger, 1e9))

    @pytest.mark.slow
    def test_it_gives_up_at_its_deadline(self, script: Script) -> None:
        view = view_of(script)
        holders = view.routes().shards[0].replicas
        to = next(name for name in holders if name not in (script.leader(0), N1))
        script.kill(to)
        transfer = control_of(script).transfer(SHARD, to, script.process(N1).runtime.now() + 0.5)
        with pytest.raises(NoLeader, match="before the deadline"):
            wait(script, transfer)


@pytest.mark.slow
def test_facts_of_the_node(script: Script) -> None:
    assert view_of(script).facts() == {"node": N1, "engine": "memory", "shards": 4, "replication": 3}
