"""Checks each new replica of a split against the sealed replica from which it was copied."""

from typing import TYPE_CHECKING

from kvstore.node.replication.replica import Replica
from kvstore.placement import ShardMap
from kvstore.store.format import keys
from kvstore.store.machine import Machine
from kvstore.store.splits.copier import FIRST_INDEX
from kvstore.store.splits.halves import Halves
from kvstore.types import ShardId

if TYPE_CHECKING:
    from tests.sim.world.cluster import Process

_MADE_ANEW = (keys.META, keys.CONFIGURATION, keys.COUNTER_ROOM)


def watch_children(process: Process, failures: list[str]) -> None:
    def check(child: Replica) -> None:
        shard_map = process.cluster.shard_map
        parent = process.node.host.replicas.get(shard_map.parent_of(child.shard))
        if parent is None or parent.machine.seal is None or child.machine.applied != FIRST_INDEX:
            return
        process.cluster.states["child created"] += 1
        where = f"shard {child.shard} is created on {process.name}"
        failures.extend(f"{where} {each}" for each in _differences(shard_map, parent, child))

    process.before_add.append(check)


def _differences(shard_map: ShardMap, parent: Replica, child: Replica) -> list[str]:
    found = [
        f"with {name} {mine}, and its parent has {theirs}"
        for name in ("revision", "compacted", "clock_ms")
        if (mine := getattr(child.machine, name)) != (theirs := getattr(parent.machine, name))
    ]
    expected = _half_of(parent.machine, shard_map, parent.shard, child.shard)
    records = {key: value for key, value in _records(child.machine) if keys.kind_of(key) not in _MADE_ANEW}
    if different := [key for key in {*records, *expected} if records.get(key) != expected.get(key)]:
        found.append(f"with a copy that differs from its parent at {min(different)!r}")
    return found


def _half_of(
    parent: Machine, shard_map: ShardMap, shard: ShardId, child: ShardId
) -> dict[bytes, bytes | None]:
    """The child's records, divided in one go from the sealed tablet."""
    halves = Halves(parent.engine, shard_map, shard).divide(_records(parent))
    return halves[shard_map.children_of(shard).index(child)]


def _records(machine: Machine) -> list[tuple[bytes, bytes]]:
    return list(machine.engine.scan(b"", b"\xff"))
