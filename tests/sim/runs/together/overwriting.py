"""One key is overwritten, on disks that its history would soon fill."""

from contextlib import ExitStack
from functools import partial
from unittest.mock import patch

from kvstore.node.disk import history_room
from kvstore.node.replication.replica import Replica
from kvstore.store.engine.memory import MemoryEngine
from kvstore.store.format import keys
from kvstore.types import NodeId, node_of
from tests.sim.runs.together.conditions import FREE_BYTES_MIN
from tests.sim.runs.together.harm import FRESH_S
from tests.sim.runs.together.part import Part

KEY = "page"
VALUE = b"<page>" + bytes(10_000)
PAUSE_S = 0.25
SPARE_BYTES = 600_000
"""What the key's versions may take before a disk is full: those of about 15 s."""


class Overwriting(Part):
    """Every disk reports as free only what the key's versions leave. It stops just short of being full, since
    a pin, damage or another condition may rightly keep the history, and other parts expect their writes to
    succeed. Without such an excuse, a disk that gets so far fails the run."""

    share = 0.12
    begins = (0.0, 0.1)

    def run(self) -> None:
        self._used: dict[NodeId, int] = {}
        excused_at = self.world.now
        with ExitStack() as stack:
            stack.enter_context(patch.object(history_room, "COUNTED_TABLET_BYTES", len(VALUE)))
            stack.enter_context(patch.object(history_room, "KEPT_SHARE", FREE_BYTES_MIN))
            for name, machine in self.cluster.machines.items():
                free_bytes = partial(self._free_bytes, name, machine.files.free_bytes)
                stack.enter_context(patch.object(machine.files, "free_bytes", free_bytes))
            self.harm.blow("no disk has room for a snapshot")
            while self.site.goes_on(PAUSE_S):
                is_written = self.site.ask("PUT", f"/v1/kv/{KEY}", VALUE)
                replicas = self.site.replicas(self.cluster.shard_of(KEY))
                self._used = {node_of(each.me): _stored_bytes(each) for each in replicas}
                if not (is_written and replicas) or self._may_keep_history(replicas):
                    excused_at = self.world.now
                elif min(self._used.values()) >= SPARE_BYTES and self.world.now - excused_at > FRESH_S:
                    self.harm.fail("history has filled the disks")

    def is_active(self) -> bool:
        return any(each.machine.lowered_history_bytes_max for each in self.site.leaders())

    def finish(self) -> None:
        if self.is_active():
            self.harm.fail("history is dropped early although the disks have room")

    def _free_bytes(self, name: NodeId, real_free_bytes, path: str) -> int:
        return min(real_free_bytes(path), FREE_BYTES_MIN + max(0, SPARE_BYTES - self._used.get(name, 0)))

    def _may_keep_history(self, replicas: list[Replica]) -> bool:
        pins = (keys.PINS, keys.NAMED_PINS, keys.CHANGE_READER_PINS)
        return self.harm.condition_count > 0 or any(
            each.knows_of_damage or any(each.machine.engine.get_many([*pins])) for each in replicas
        )


def _stored_bytes(replica: Replica) -> int:
    records = MemoryEngine.scan(replica.machine.engine, b"", b"\xff")
    return len(VALUE) * sum(record.count(VALUE) for _, record in records)
