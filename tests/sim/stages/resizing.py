"""A staged cluster whose balancer changes the number of shards."""

from typing import Any

from msgspec.structs import replace

from kvstore.base.config.settings import PlacementSettings
from kvstore.base.runtime.promises import spawn
from kvstore.node.meta.resizing import Progress
from kvstore.types import NodeId
from tests.sim.stages.script import N1, Script


def begin(*, moves_max: int = 4, replace_s: float = 600.0, is_auto: bool = False, **shape: Any) -> Script:
    placement = PlacementSettings(moves_max=moves_max, down_s=2.0, replace_s=replace_s, transfer_s=2.0)
    script = Script(
        edit=lambda config: replace(config, placement=placement, has_auto_shards=is_auto), **shape
    )
    script.cluster.on_process = lambda process: script.invariants.membership.watch(process, script.violations)
    script.start()
    script.run(1.0)
    return script


def result_of(script: Script, work: Any) -> Any:
    done = spawn(work)
    script.run_until(lambda: done.is_done, 7.0, "the call ends")
    return done.result()


def progress(script: Script, name: NodeId = N1) -> Progress:
    node = script.process(name).node

    async def ask() -> Progress:
        return node.control.resizing.progress(await node.replication.status.ask_all())

    return result_of(script, ask())
