"""Steps of the scripted tests of a lost majority."""

from collections.abc import Sequence
from typing import Any

import msgspec

from kvstore.base.http.messages import Response
from kvstore.raft.messages import AppendRequest
from kvstore.types import NodeId
from kvstore.wire import peer
from tests.sim.checks.invariants import ClusterInvariants
from tests.sim.stages.bank import JSON
from tests.sim.stages.script import N1, Script

DEAD = ("n2", "n3")
REVISION = 1 << 50


def ask(script: Script, step: str, at: NodeId = N1, **fields: Any) -> Response | None:
    """Request one step of the recovery. None if the node died meanwhile."""
    body = msgspec.json.encode({"step": step, "revision": REVISION, **fields})
    pending = script.send(at, "POST", "/v1/cluster/recover", body, JSON | {"KV-Timeout": "20s"})
    script.run_until(
        lambda: pending.is_done or at not in script.cluster.processes, 25.0, f"{step} is answered"
    )
    return pending.response


def done(script: Script, step: str, at: NodeId = N1, **fields: Any) -> Any:
    response = ask(script, step, at, **fields)
    assert response is not None
    assert response.status == 200, response
    return msgspec.json.decode(response.body)


def reset_invariants(script: Script) -> None:
    """Reset the invariant checker: the old members, and entries that only they had, no longer count."""
    script.world.after_event = ClusterInvariants(script.cluster, script.violations).after_event


def lose(script: Script, *names: NodeId) -> None:
    script.cut_power(*names)
    script.world.after_event = lambda: None


def recover(script: Script, at: NodeId = N1, dead: Sequence[str] = DEAD) -> list[Any]:
    """Run all steps of the recovery, and return the torn transactions."""
    done(script, "take", at, dead=dead)
    reset_invariants(script)
    torn: list[Any] = done(script, "settle", at)["torn"]
    done(script, "open", at)
    return torn


def leave_behind(script: Script, *shards: int, nodes: Sequence[NodeId] = (N1,)) -> None:
    """Stop replicating the shards' entries to these nodes."""

    def lose_appends(source: NodeId, target: NodeId, message: peer.PeerMessage) -> peer.PeerMessage | None:
        is_lost = (
            target in nodes
            and isinstance(message, peer.RaftMessages)
            and message.shard in shards
            and any(isinstance(each, AppendRequest) and each.entries for each in message.messages)
        )
        return None if is_lost else message

    script.network.sift = lose_appends


def move(script: Script, shard: int, source: NodeId, target: NodeId, via: NodeId = N1) -> None:
    """Move a replica, and wait until the shard's leader has removed the old one."""
    script.lead(via, shard)
    script.run(0.5)
    body = msgspec.json.encode({"from": source, "to": target})
    assert script.ask(via, "POST", f"/v1/shards/{shard}/move", body, JSON).status == 202
    members = script.replica(via, shard).core
    script.run_until(lambda: source not in str(members.configuration), 10.0, f"{source} has left")
