"""A node returns far behind, on a thin link: what it is sent, when it is ready, and what it serves."""

from __future__ import annotations

import json
from random import Random

import pytest

from kvstore.core.raft.messages import AppendRequest
from kvstore.node.health import JOIN_S
from kvstore.types import NodeId
from tests.sim.stages.script import N1, N2, N3, SHARD, Script

VALUE_BYTES = 64 << 10


def returning(mib: int, mbit_s: float, *, shards: int = 1, needs_snapshots: bool = False) -> Script:
    script = Script(shards=shards)
    script.start()
    script.lead(N1)
    script.put(N1, "a", "1")
    script.kill(N3)
    script.run(3.0)
    for number in range((mib << 20) // VALUE_BYTES):
        assert script.ask(N1, "PUT", f"/v1/kv/b{number}", Random(number).randbytes(VALUE_BYTES)).status == 201
    script.run(0.5)
    for shard in range(shards if needs_snapshots else 0):
        for core in (script.replica(name, shard).core for name in (N1, N2)):
            core.compact(core.applied_index)
    script.network.throttle(script.cluster.links_to(N3), mbit_s=mbit_s)
    script.network.sent_bytes.clear()
    script.restart(N3)
    return script


def is_ready(script: Script, name: NodeId = N3) -> bool:
    return script.process(name).node.health.is_ready_itself()


def check_is_sent_once(mib: int, mbit_s: float, shards: int, *, needs_snapshots: bool) -> None:
    script = returning(mib, mbit_s, shards=shards, needs_snapshots=needs_snapshots)
    script.world.run_while(lambda: not is_ready(script), 5 + 1.3 * 8.4 * mib / mbit_s, 0.1)
    ratio = script.network.bytes_sent_to(N3) / (mib << 20)
    assert ratio <= 1.3, f"{ratio:.2f} times the data was sent"
    assert ratio >= 1, "it is ready without the data"
    assert is_ready(script)
    assert bool(script.process(N3).node.replicas.snapshots.installed) == needs_snapshots
    script.check()


@pytest.mark.slow
def test_entries_are_sent_once() -> None:
    check_is_sent_once(1, 1, 2, needs_snapshots=False)


@pytest.mark.slow
def test_chunks_are_sent_once() -> None:
    check_is_sent_once(4, 1, 1, needs_snapshots=True)


@pytest.mark.slow
@pytest.mark.parametrize("needs_snapshots", [False, True])
@pytest.mark.parametrize("mbit_s", [4, 100])
def test_many_shards_share_the_link(mbit_s: float, needs_snapshots: bool) -> None:
    check_is_sent_once(16, mbit_s, 8, needs_snapshots=needs_snapshots)


@pytest.mark.slow
def test_a_node_that_catches_up_is_not_ready_but_serves_through_the_leader() -> None:
    script = returning(4, 2)
    for number in range(4):
        script.run(2.0)
        assert json.loads(script.ask(N3, "GET", "/readyz").body)["failed"] == ["caught_up"]
        assert script.put(N3, "a", str(number), KV_Timeout="1500ms").status == 200, "a write queues"
        assert script.get(N3, "a", KV_Timeout="1500ms").body == b"%d" % number, "a read waits for the replica"
    script.run_until(lambda: is_ready(script), 20.0, "it is ready")
    script.kill(N2)
    assert script.put(N1, "a", "last", KV_Timeout="1s").status == 200
    script.run(1.0)
    served = script.replica(N3).tally.reads_served
    assert script.value(N3, "a") == "last"
    assert script.replica(N3).tally.reads_served > served
    script.check()


@pytest.mark.slow
def test_a_node_that_lags_is_given_no_leadership() -> None:
    script = returning(1, 1)
    script.run(2.0)
    script.process(N1).node.transfers.ask(SHARD, N3)
    assert script.put(N1, "a", "2", KV_Timeout="300ms").status == 200, "writes wait for a transfer"
    script.run_until(lambda: is_ready(script), 20.0, "it is ready")
    script.run(1.0)
    script.lead(N3)


def test_a_node_that_falls_behind_later_warns_and_passes_its_waiting_reads_on() -> None:
    script = Script()
    script.start()
    script.lead(N1)
    script.run(1.0)
    script.sift(lambda source, target, message: target != N3 or not isinstance(message, AppendRequest))
    script.put(N1, "a", "1")
    assert script.value(N3, "a") == "1"
    assert is_ready(script)
    assert "caught_up" in dict(script.process(N3).node.health.troubles())


@pytest.mark.slow
def test_a_shard_that_has_lost_its_leader_does_not_keep_a_node_unready() -> None:
    script = returning(1, 1)
    script.run(2.0)
    for name in (N1, N2):
        script.process(name).node.host.halt(script.replica(name), "for the test")
    script.run(JOIN_S / 2)
    assert not is_ready(script), "an election would make it ready"
    script.run(JOIN_S)
    assert is_ready(script)


@pytest.mark.slow
def test_the_next_node_can_stop_only_when_the_last_has_caught_up() -> None:
    script = returning(1, 1)

    def risks(name: NodeId) -> dict[int, str]:
        answer = json.loads(script.ask(N2, "GET", f"/v1/nodes/{name}/can-stop").body)
        assert answer["can_stop"] != answer["should_wait"]
        return {each["shard"]: each["detail"] for each in answer["shards"]}

    script.run(2.0)
    assert risks(N1).get(0) == risks(N2).get(0) == "n3 is behind", "it may stop too early"
    assert not risks(N3)
    script.run_until(lambda: is_ready(script), 20.0, "it is ready")
    assert not risks(N1)
    script.kill(N3)
    assert risks(N1)[0] == "n3 does not answer"
