"""Running replicas compare their state hashes, and a difference is reported."""

import msgspec
import pytest

from kvstore.node.scrub.scheduler import ComparisonScheduler
from kvstore.store.machine import HASH_EVERY
from kvstore.types import NodeId
from tests.sim.stages.script import N1, N2, N3, Script


@pytest.fixture(autouse=True)
def without_comparisons(monkeypatch: pytest.MonkeyPatch) -> None:
    """As without a leader. `test_scheduler.py` shows what follows otherwise."""
    monkeypatch.setattr(ComparisonScheduler, "sweep", lambda _: None)


def started() -> Script:
    script = Script()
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
    machine.clear_caches()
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
def test_all_nodes_report_a_difference_and_blame_no_replica_because_copies_share_hashes(
    node: NodeId, caplog: pytest.LogCaptureFixture
) -> None:
    script = started()
    diverge(script, node)
    script.run(5.0)
    found = findings(script)
    assert all("a comparison must show" in found[each] for each in (N1, N2, N3))
    assert found[node] in caplog.text
    assert found[N2].startswith(f"shard 0: the state on n2 differs from that on {node}:")
    assert script.ask(node, "GET", "/readyz").status == 200, "a warning takes no node out of a balancer"
    logged = len(caplog.records)
    script.run(20.0)
    assert len(caplog.records) == logged, "it is logged once"


@pytest.mark.slow
def test_a_difference_is_found_while_replicas_are_never_at_the_same_index() -> None:
    script = started()
    diverge(script, N3)
    for _ in range(6 * HASH_EVERY):
        script.send(N1, "PUT", "/v1/kv/busy", b"x")
        script.run(0.01)
    assert script.process(N1).node.replication.state_hashes.differing(script.replica(N1)) == [N3]
