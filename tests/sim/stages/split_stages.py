"""Brings a scripted cluster to a chosen step of the split of shard 0, and holds it there."""

from contextlib import AbstractContextManager
from typing import Any
from unittest.mock import patch

from kvstore.base.runtime.promises import spawn
from kvstore.node.meta.splitter import Splitter
from kvstore.node.splits.copy import Step
from kvstore.store import commands
from kvstore.store.splits.ops import Seal
from kvstore.types import NodeId, ShardId
from tests.sim.checks.durability import Durability
from tests.sim.stages.script import N1, SHARD, Script
from tests.sim.stages.splits import tablet_directories
from tests.sim.world.cluster import Process

LOW, HIGH = CHILDREN = ShardId(1), ShardId(2)


def started(**how: Any) -> tuple[Script, dict[str, str]]:
    """A cluster of one shard with some keys. A replica that forgets a vote or an entry is a violation."""
    script = Script(**how)
    durability = Durability(script.violations)

    def watch(process: Process) -> None:
        durability.watch(process)
        script.invariants.membership.watch(process, script.violations)

    script.cluster.on_process = watch
    script.start()
    script.run(0.5)
    return script, script.fill(N1, 8)


def holding(step: str) -> AbstractContextManager[object]:
    """The balancer does not `seal`, or does not `advance`, which begins copies and retires shards."""

    async def nothing(*_arguments: object) -> None:
        pass

    return patch.object(Splitter, step, nothing)


def order(script: Script, shards: int = 2) -> None:
    """Ask for a number of shards. Returns at once, so that the caller sees every step of the split."""
    process = script.process(N1)
    process.runtime.call_soon(
        lambda: spawn(process.node.control.resizing.set(process.runtime.now() + 5, shards=shards))
    )


def copy_ahead(script: Script) -> None:
    """Order the split, and run until all voters are ready and the balancer could seal."""
    with holding("seal"):
        order(script)
        script.run_until(
            lambda: all(is_ready(script, name) for name in voters(script)), 10.0, "all are ready"
        )


def seal(script: Script) -> None:
    """Propose the seal at the leader, in place of the balancer. Returns at once."""
    name = script.leader()
    assert name is not None
    command = commands.encode(None, [Seal(script.replica(name).core.configuration.voters)])
    process = script.process(name)
    write, deadline = process.node.router.write, process.runtime.now() + 5
    process.runtime.call_soon(lambda: write(SHARD, command, False, deadline, is_direct=True))


def wait_for_children(script: Script) -> None:
    script.run_until(lambda: all(map(script.leader, CHILDREN)), 15.0, "both children have a leader")


def voters(script: Script, shard: ShardId = SHARD) -> list[NodeId]:
    """The running nodes with a replica of the shard."""
    return [name for name in sorted(script.cluster.processes) if shard in hosted(script, name)]


def hosted(script: Script, name: NodeId) -> set[ShardId]:
    return {*script.process(name).node.host.replicas}


def is_ready(script: Script, name: NodeId) -> bool:
    return SHARD in script.process(name).node.replication.status.mine().ready_to_seal


def step_at(script: Script, name: NodeId) -> Step | None:
    copy = script.process(name).node.replicas.splits.copies.get(SHARD)
    return None if copy is None else copy.step


def stray_tablets(script: Script, name: NodeId) -> set[str]:
    """The directories on a node that belong to none of its replicas."""
    process = script.process(name)
    return {*tablet_directories(process)} - {replica.directory for replica in process.replicas()}
