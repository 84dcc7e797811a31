"""When a node reports that it is not ready, that it needs a restart, or only a warning."""

import re

import pytest

from kvstore.base.runtime.promises import spawn
from kvstore.errors import DiskFull
from kvstore.node.health import JOIN_S, Health
from kvstore.rules.access.directory import EMPTY, ON
from kvstore.rules.access.tokens import hash_of
from kvstore.store.txn.intents import Pending
from kvstore.types import META_SHARD, NodeId
from tests.sim.stages.script import N1, N2, N3, Script


@pytest.fixture
def script() -> Script:
    """Four nodes in a settled cluster. n4 holds its share of the shards."""
    script = Script(nodes=4, shards=4)
    script.start()
    script.run(1.0)
    for process in script.cluster.processes.values():
        process.node.replicas.opening.done_at -= JOIN_S
    return script


def health(script: Script, name: NodeId = N1) -> Health:
    return script.process(name).node.health


def failed(script: Script, name: NodeId = N1) -> dict[str, str]:
    return {check.name: check.detail for check in health(script, name).readiness() if not check.is_ok}


def warned(script: Script, name: NodeId = N1) -> dict[str, str]:
    return {check.name: check.detail for check in health(script, name).readiness() if check.is_warning}


def hang(script: Script, name: NodeId, seconds: float) -> None:
    """Start a write to the log that hangs for the given time."""
    disk, node = script.cluster.machines[name].disk, script.process(name).node
    disk.hung_until, disk.hung_thread = script.world.now + seconds, "wal"
    node.host.log.add([], None)
    node.host.log.then(lambda: None)
    node.host.schedule_pass()


def test_a_member_with_leaders_and_space_is_ready(script: Script) -> None:
    checks = health(script).readiness()
    assert all(check.is_ok and not check.is_warning for check in checks), checks
    assert {check.name for check in checks} == {
        "member", "leaders_known", "no_quarantine", "state_hash", "disk_space", "log_disk", "transactions",
        "placement", "certificates", "running", "log", "restored", "strangers", "caught_up", "expiry",
    }  # fmt: skip
    assert health(script).troubles() == ()


def test_a_port_that_takes_strangers_for_nodes_is_reported_when_authentication_is_on(script: Script) -> None:
    access = script.process(N1).node.access
    token = "kv_root.1_" + "0" * 40
    how = EMPTY.with_admin("root", {"root.1": hash_of(token)}).with_mode(ON)
    done = access.change(lambda held: how, script.world.now + 5.0)
    spawn(done)
    script.run(1.0)
    assert "impersonate a node" in warned(script, N1)["strangers"]


def test_before_the_first_boot_it_says_what_it_waits_for() -> None:
    script = Script()
    script.cluster.start(N1)
    script.run(1.0)
    [check] = health(script).readiness()
    assert (check.name, check.is_ok) == ("member", False)
    assert "n2: not reached" in check.detail


@pytest.mark.slow
def test_full_disks_on_all_nodes_keep_no_request_away(script: Script) -> None:
    for name in script.cluster.config.node_ids():
        script.cluster.machines[name].files.capacity_bytes = 1
    script.run(2.0)
    for name in script.cluster.config.node_ids():
        assert failed(script, name) == {}
        assert "0 MiB free, expected 256" in warned(script, name)["disk_space"]
        codes = script.process(name).node.replication.status.mine().trouble_codes
        assert codes == (("disk_space", "no-space"), ("disk_space", "only-deletes"))


@pytest.mark.slow
def test_a_damaged_replica_is_a_warning_for_the_others_serve_its_shard(script: Script) -> None:
    host = script.process(N1).node.host
    shard = next(iter(host.replicas))
    host.halt(host.replicas[shard], "bad block")
    script.run(2.0)
    assert failed(script) == {}
    assert warned(script) == {"no_quarantine": f"shard {shard}: bad block"}
    assert health(script).troubles() == tuple(warned(script).items())


@pytest.mark.slow
def test_transactions_that_do_not_end_are_named_and_keep_no_node_from_serving(
    script: Script, monkeypatch: pytest.MonkeyPatch
) -> None:
    replica = next(replica for replica in script.process(N1).replicas() if replica.shard != META_SHARD)
    intents = replica.machine.intents
    monkeypatch.setattr(intents, "pending", {b"t": Pending(0, [[0, 9], [1, 9]], [True, None, None], False)})
    monkeypatch.setattr(intents, "prepared_count", 1)
    script.run(5.0)
    assert failed(script) == {}
    pattern = rf"shard {replica.shard}: 1 undecided, the oldest for \d+\.\d s"
    assert re.fullmatch(pattern, warned(script)["transactions"])


class TestLeaders:
    @pytest.mark.slow
    def test_a_node_that_is_cut_off_wants_no_requests(self, script: Script) -> None:
        script.part(N1)
        script.run(4.0)
        assert set(failed(script)) == {"leaders_known"}
        assert failed(script, N2) == {}

    @pytest.mark.slow
    def test_nor_if_a_replica_still_names_a_leader_as_learners_do(self, script: Script) -> None:
        script.part(N1)
        script.run(5.0)
        next(iter(script.process(N1).replicas())).core.leader = "n2/1"
        assert set(failed(script)) == {"leaders_known"}

    @pytest.mark.slow
    def test_a_shard_without_a_majority_takes_no_node_out(self, script: Script) -> None:
        """All nodes with a replica of that shard are in the same state, and still serve other shards."""
        host = script.process(N1).node.host
        lost = next(shard for shard in host.replicas if shard != META_SHARD)
        for name in (N2, N3, NodeId("n4")):
            other = script.process(name).node.host
            if lost in other.replicas:
                other.halt(other.replicas[lost], "bad block")
        script.run(4.0)
        assert failed(script) == {}
        assert warned(script)["leaders_known"] == f"no leader known for shards [{lost}]"

    @pytest.mark.slow
    def test_after_a_start_it_waits_for_all_of_them(self, script: Script) -> None:
        """A rolling restart relies on this."""
        node = script.process(N1).node
        replica = next(iter(node.host.replicas.values()))
        replica.core.leader = None
        assert failed(script) == {}
        node.replicas.opening.done_at = node.runtime.now() - JOIN_S + 1
        assert failed(script) == {"leaders_known": f"no leader known for shards [{replica.shard}]"}


class TestWithoutReplicas:
    N5 = NodeId("n5")

    @pytest.fixture
    def joined(self, script: Script) -> Script:
        assert script.join(self.N5) == 201
        script.run(2.0)
        assert not script.process(self.N5).node.host.replicas
        assert failed(script, self.N5) == {}
        return script

    @pytest.mark.slow
    def test_a_node_that_nobody_reaches_wants_no_requests_until_they_do(self, joined: Script) -> None:
        cut = joined.cluster.network.cut
        cut |= {(name, self.N5) for name in joined.cluster.processes}
        joined.run(3.0)
        assert failed(joined, self.N5)["leaders_known"].startswith("no answer from n1, n2, n3, n4: ")
        cut.clear()
        joined.run(1.0)
        assert failed(joined, self.N5) == {}

    @pytest.mark.slow
    def test_it_needs_the_majority_of_some_shard(self, joined: Script) -> None:
        joined.kill(N1)
        joined.run(3.0)
        assert failed(joined, self.N5) == {}
        joined.kill(N2, N3)
        joined.run(3.0)
        assert set(failed(joined, self.N5)) == {"leaders_known"}


class TestLogDisk:
    @pytest.mark.slow
    def test_a_disk_that_hangs_takes_the_node_out_and_is_no_reason_to_restart_it(
        self, script: Script
    ) -> None:
        hang(script, N1, 20.0)
        for _ in range(5):
            script.run(2.0)
            assert "log_disk" in failed(script)
            assert all(check.is_ok for check in health(script).liveness())
        script.run(15.0)
        assert failed(script) == {}

    def test_a_log_that_waits_for_space_takes_it_out_once_it_misses_something(
        self, script: Script, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        node = script.process(N1).node

        def refuse(records: object) -> None:
            raise DiskFull("no room for a segment")

        monkeypatch.setattr(node.wal, "append", refuse)
        node.host.log.then(lambda: None)
        node.host.schedule_pass()
        script.run(1.5)
        assert node.host.log.is_disk_full
        assert failed(script) == {}
        assert "the disk is full" in warned(script)["log_disk"]
        replica = next(iter(node.host.replicas.values()))
        replica.core.commit += 1
        assert "log_disk" in failed(script)

    @pytest.mark.slow
    def test_a_failed_log_is_a_reason_to_restart_the_node(self, script: Script) -> None:
        script.process(N1).node.host.log.is_dead = True
        bad = [check for check in health(script).liveness() if not check.is_ok]
        assert [(check.name, check.detail) for check in bad] == [("log", "the log has failed")]


class TestStopping:
    def test_a_node_that_is_leaving_wants_no_requests_and_no_restart(self, script: Script) -> None:
        health(script).is_leaving = True
        assert failed(script) == {"running": "this node is stopping"}
        assert all(check.is_ok for check in health(script).liveness())

    @pytest.mark.slow
    def test_a_stopped_node_is_not_alive(self, script: Script) -> None:
        script.process(N1).node.stop()
        assert [check.name for check in health(script).liveness() if not check.is_ok] == ["running"]
