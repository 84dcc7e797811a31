"""Changes the number of shards or replicas of a simulated cluster, and tells when the splits have ended."""

from collections.abc import Callable

import msgspec

from kvstore.base.http.messages import Response
from kvstore.types import NodeId, ShardId
from tests.sim.world.cluster import Process, SimCluster

ANSWER_S = 3.0


def request_change(
    cluster: SimCluster, via: NodeId, change: dict[str, object], done: Callable[[Response | None], None]
) -> None:
    """Send the request of `kvctl cluster set`. `change` may have `shards`, `replication` and `force`."""
    headers = {"Content-Type": "application/json", "KV-Timeout": f"{int(ANSWER_S * 1000)}ms"}
    cluster.request(via, "PATCH", "/v1/cluster", headers, msgspec.json.encode(change), done)


def unfinished_splits(cluster: SimCluster, count: int) -> list[str]:
    """Describe what is missing until the running nodes have `count` shards, and nothing left of a parent."""
    shard_map = cluster.shard_map
    if shard_map.count != count:
        return [f"there are {shard_map.count} shards, and {count} are wanted"]
    found = [f"shard {shard} has no leader" for shard in shard_map.shards if cluster.leader_of(shard) is None]
    for name, process in sorted(cluster.processes.items()):
        if process.node.shard_map.count != count:
            found.append(f"{name} knows {process.node.shard_map.count} of {count} shards")
        held = (*process.node.host.replicas, *process.node.host.damaged)
        found += [f"{name} still holds the sealed shard {each}" for each in held if shard_map.is_sealed(each)]
        found += [f"{name} still has the tablet {each}" for each in _tablets_of_parents(process)]
    return found


def _tablets_of_parents(process: Process) -> list[str]:
    is_sealed = process.cluster.shard_map.is_sealed
    return [name for name in tablet_directories(process) if is_sealed(ShardId(int(name.partition("-")[0])))]


def tablet_directories(process: Process) -> list[str]:
    """The names of the tablets on a node's disk. Each begins with the id of its shard."""
    return sorted(process.cluster.machines[process.name].files.list(process.node.resources.tablets.tablets))
