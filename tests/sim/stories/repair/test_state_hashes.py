"""Running replicas compare their state hashes, and a difference is reported with advice."""

from __future__ import annotations

import re

import msgspec
import pytest

from kvstore.core.raft.membership import Change
from kvstore.node.scrub.scheduler import ComparisonScheduler
from kvstore.store.machine import HASH_EVERY
from kvstore.types import NodeId
from tests.sim.stages.script import N1, N2, N3, Script


@pytest.fixture(autouse=True)
def without_comparisons(monkeypatch: pytest.MonkeyPatch) -> None:
    """As below level 4, or without a leader. `test_scheduler.py` shows what follows otherwise."""
    monkeypatch.setattr(ComparisonScheduler, "sweep", lambda _: None)


def started(level: int = 6) -> Script:
    script = Script(level=level)
    script.start()
    script.lead(N1)
    script.fill(N1, 3)
    script.run(5.0)
    return script


def diverge(script: Script, node: NodeId) -> None:
    """Corrupt one record directly in the engine. The next write of the key copies it into an old version."""
    script.world.after_event = lambda: None
    machine = script.replica(node).machine
    machine._engine.write({b"hk0": machine._engine.get(b"hk0")[:-1] + b"!"})
    machine.clear_head_cache()
    assert script.put(N1, "k0", "next").status == 200


def findings(script: Script) -> dict[str, str]:
    troubles = msgspec.json.decode(script.ask(N1, "GET", "/v1/cluster").body)["troubles"]
    return {each["node"]: each["detail"] for each in troubles if each["name"] == "state_hash"}


def test_replicas_that_agree_are_compared_and_nothing_is_reported() -> None:
    script = started()
    assert all(script.process(node).node.replication.state_hashes.compared_count for node in (N1, N2, N3))
    assert findings(script) == {}


@pytest.mark.slow
@pytest.mark.parametrize("node", [N1, N3])
def test_the_replica_that_differs_is_named_by_all_nodes(
    node: NodeId, caplog: pytest.LogCaptureFixture
) -> None:
    script = started()
    diverge(script, node)
    script.run(5.0)
    found = findings(script)
    assert f"run `kvctl shard rebuild 0 {node}`" in found[node]
    assert found[node] in caplog.text
    assert found[N2] == f"shard 0: the state on {node} differs from the majority's: replace that replica"
    assert script.ask(node, "GET", "/readyz").status == 200, "a warning takes no node out of a balancer"
    logged = len(caplog.records)
    script.run(20.0)
    assert len(caplog.records) == logged, "it is logged once"


@pytest.mark.slow
def test_two_replicas_alone_do_not_blame_each_other() -> None:
    script = started()
    script.kill(N1, N2, N3)
    script.restart(N1, N3)
    script.lead(N1)
    diverge(script, N3)
    script.run(5.0)
    assert all("all its nodes must run" in findings(script)[node] for node in (N1, N3))


@pytest.mark.slow
def test_a_learner_does_not_vouch_for_the_voter_that_it_was_copied_from() -> None:
    script = started()
    script.replica(N1).core.propose_configuration(Change(learners=(script.replica(N2).me,)))
    script.process(N1).node.host.mark_dirty(script.replica(N1))
    script.run(1.0)
    diverge(script, N3)
    script.run(5.0)
    assert all("all its nodes must run" in findings(script)[node] for node in (N1, N2, N3))


@pytest.mark.slow
def test_a_replica_that_agreed_before_it_went_down_does_not_vouch_for_later_entries() -> None:
    script = started()
    script.kill(N2)
    diverge(script, N1)
    script.run(5.0)
    assert all("all its nodes must run" in findings(script)[node] for node in (N1, N3))


@pytest.mark.slow
def test_a_difference_is_found_while_replicas_are_never_at_the_same_index() -> None:
    script = started()
    diverge(script, N3)
    for _ in range(6 * HASH_EVERY):
        script.send(N1, "PUT", "/v1/kv/busy", b"x")
        script.run(0.01)
    assert script.process(N1).node.replication.state_hashes.differing(script.replica(N1)) == [N3]


@pytest.mark.slow
def test_the_advice_mends_the_shard() -> None:
    script = started()
    diverge(script, N3)
    script.run(5.0)
    directory = re.search(r"move (\S+) out", findings(script)[N3])[1]
    tablets = script.process(N3).node.resources.tablets
    script.kill(N3)
    script.cluster.machines[N3].files.remove_tree(tablets.path(directory))
    script.restart(N3)
    script.run(5.0)
    script.ask(N1, "POST", "/v1/shards/0/rebuild", b'{"node":"n3"}')
    script.run(20.0)
    assert findings(script) == {}
    assert script.value(N3, "k0", "stale") == "next"
    script.check()


@pytest.mark.slow
def test_from_level_7_hashes_blame_no_replica_because_copies_share_them() -> None:
    script = started(7)
    diverge(script, N3)
    script.run(5.0)
    assert all("a comparison must show" in findings(script)[node] for node in (N1, N2, N3))
