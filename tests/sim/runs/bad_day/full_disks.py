"""A day of its own: disks of finite size fill up, and the cluster must get out of that.

The log, the tablets and the snapshots of a node count against one capacity. The oracles:

- One full disk of three refuses no write for long, and its node leads nothing.
- A cluster whose keys are deleted accepts writes again: when their history ends, or at once after a reclaim.
- The end of a lease or of many TTLs runs no disk out, though the keys are larger than its free space.
- Frequent backups hold no history for good, and block no split.
"""

from collections.abc import Mapping
from itertools import count
from typing import TYPE_CHECKING

from msgspec.structs import replace

from kvstore.files import join
from kvstore.node.disk.maintenance import MaintenanceSettings
from kvstore.store.engine.memory import FILE, MemoryEngine, MemoryEngines
from kvstore.types import NodeId
from tests.sim.stages.splits import unfinished_splits
from tests.sim.world.cluster import DATA, SimCluster

if TYPE_CHECKING:
    from tests.sim.runs.bad_day.scenario import BadDay

KINDS = ("one full disk", "full disks", "reclaim", "backups", "mass expiry")
"""An aim may name one of these beside `full disk`."""
FREE_BYTES_MIN = 800_000
VALUE = "v" * 8_000
NOTICE_S = 4.0
"""The time in which a node must notice its full disk and hand its leaderships over."""
HISTORY_S = 3.0
FREE_S = 2 * HISTORY_S + 15.0
AGAIN_COUNT = 15
"""So many values must fit afterwards. Each disk had room for over 40."""


class LazyEngine(MemoryEngine):
    """Like RocksDB, it keeps the space of large deleted records until its files are rewritten."""

    _dead_bytes = 0
    has_run_out = False

    def write(self, writes: Mapping[bytes, bytes | None]) -> None:
        self._dead_bytes += sum(size for key in writes if (size := len(self.get(key) or b"")) > 1000)
        super().write(writes)

    def flush(self) -> None:
        super().flush()
        files, dead_bytes, self._dead_bytes = self._files, self._dead_bytes, 0
        if dead_bytes:
            path = join(self.directory, f"dead-{files.entropy(6).hex()}")
            self.has_run_out |= dead_bytes >= files.free_bytes(path)
            files.create(path, min(dead_bytes, files.free_bytes(path)))

    def _save(self, directory: str) -> None:
        """A flush needs room for what is new, and not for a second copy of the tablet."""
        files, path, capacity = self._files, join(directory, FILE), self._files.capacity_bytes
        if capacity is not None and files.exists(path):
            files.capacity_bytes += files.byte_count(path)
        try:
            super()._save(directory)
        finally:
            files.capacity_bytes = capacity

    def byte_count(self) -> int:
        return super().byte_count() + self._dead_bytes + sum(map(self._files.byte_count, self._dead_files()))

    def _dead_files(self) -> list[str]:
        names = self._files.list(self.directory) if self._files.exists(self.directory) else []
        return [join(self.directory, name) for name in names if name.startswith("dead-")]

    def rewrite(self, start: bytes, drops_overwritten: bool = False) -> bytes | None:
        for path in self._dead_files():
            self._files.remove(path)
        return None


class LazyEngines(MemoryEngines):
    def open(self, directory: str) -> MemoryEngine:
        return LazyEngine(self, self._files, directory)


def prepare(cluster: SimCluster, history_s: float = HISTORY_S) -> None:
    """Scale the sizes down. Call this before the nodes start."""
    config = cluster.config
    storage = replace(config.storage, free_bytes_min=FREE_BYTES_MIN, reserve_bytes=65_536)
    cluster.config = replace(config, storage=storage, history=replace(config.history, minutes=history_s / 60))
    cluster.maintenance = MaintenanceSettings(free_bytes_min=FREE_BYTES_MIN, unflushed_bytes_max=50_000)
    for machine in cluster.machines.values():
        if isinstance(machine.engines(), MemoryEngines):
            machine.engines = lambda files=machine.files: LazyEngines(files)


def leave_free(cluster: SimCluster, name: NodeId, byte_count: int) -> None:
    files = cluster.machines[name].files
    files.capacity_bytes = 1 << 50
    files.capacity_bytes += byte_count - files.free_bytes(DATA)


def has_run_out(cluster: SimCluster) -> bool:
    replicas = (replica for process in cluster.processes.values() for replica in process.replicas())
    return any(
        each.disk.is_out_of_space or getattr(each.machine.engine, "has_run_out", 0) for each in replicas
    )


class FullDisks:
    def __init__(self, day: BadDay) -> None:
        self._day = day
        self._cluster = day.cluster
        named = [kind for kind in KINDS if kind in (day.aim.faults or ())]
        self._kind = day.rng.choice(named or (*KINDS, *KINDS[:2]))
        self._keys = (f"big/{number}" for number in count())
        prepare(day.cluster, 600.0 if self._kind in ("reclaim", "mass expiry") else HISTORY_S)

    def run(self) -> None:
        day = self._day
        day.note(self._kind)
        day.is_calm = True
        if self._kind == "one full disk":
            self._fill_one()
        elif self._kind == "backups":
            self._back_up_often()
        elif self._kind == "mass expiry":
            self._expire_all()
        else:
            self._fill_most()

    def _processes(self):
        return self._cluster.processes.values()

    def _put(self, key: str, value: str = VALUE) -> int:
        return self._day.ask(self._day.someone(), "PUT", f"/v1/kv/{key}", value)[0]

    # ---- one disk --------------------------------------------------------------------------------

    def _fill_one(self) -> None:
        day, world = self._day, self._day.world
        leader = self._cluster.leader_of(self._cluster.shard_map.shards[0])
        full = leader.name if leader is not None and day.rng.random() < 0.8 else day.someone()
        # With little or nothing left, the disk really runs out under the writes.
        leave_free(self._cluster, full, day.rng.choice((0, 100_000, FREE_BYTES_MIN - 1)))
        day.sleep(NOTICE_S)
        until = world.now + 8.0
        while world.now < until and not day.failures:
            key = next(self._keys)
            if (status := self._put(key)) != 201:
                day.failures.append(f"one full disk refuses a write: {status}")
            elif (status := day.ask(full, "GET", f"/v1/kv/{key}")[0]) != 200:
                day.failures.append(f"the node with the full disk fails a read: {status}")
            if day.wait(lambda: self._leads(full), 0.2):
                day.failures.append(f"{full} leads with a full disk")
        self._cluster.machines[full].files.capacity_bytes = None

    def _leads(self, name: NodeId) -> bool:
        return any(each.led_term is not None for each in self._cluster.processes[name].replicas())

    # ---- most disks ------------------------------------------------------------------------------

    def _fill_most(self) -> None:
        day, cluster = self._day, self._cluster
        names = sorted(cluster.machines)
        for name in day.rng.sample(names, len(names) - day.rng.choice((0, 1))):
            leave_free(cluster, name, FREE_BYTES_MIN + day.rng.randint(350_000, 450_000))
        # A full node shortens its log, which makes room for a while.
        refused_count = 0
        while refused_count < 15:
            status = self._put(next(self._keys))
            if status not in (201, 507):
                day.failures.append(f"a write gets {status} instead of 507: a disk has run out")
                return
            refused_count = refused_count + 1 if status == 507 else 0
            day.sleep(0.2 if refused_count else 0.08)
        if day.rng.random() < 0.3:
            day.stop(name := day.someone())
            day.start(name)
            day.sleep(3.0)
        if self._delete_all():
            self._expect_room()

    def _delete_all(self, prefix: str = "big/") -> bool:
        day = self._day
        status, answer = day.ask(day.someone(), "DELETE", f"/v1/kv?prefix={prefix}&confirm=*")
        if status in (504, 507) and "delete fewer keys" in answer["detail"] and prefix == "big/":
            # The 8 MiB of one range delete are not scaled down with the disks. The status is 504 if
            # another shard has deleted its part.
            return all(self._delete_all(f"{prefix}{digit}") for digit in range(10))
        if status != 200:
            day.failures.append(f"the keys cannot be deleted: {status} {answer}")
        return status == 200

    def _expect_room(self) -> None:
        day, wait_s = self._day, FREE_S
        if self._kind == "reclaim":
            status, answer = day.ask(day.someone(), "POST", "/v1/cluster/reclaim", limit_s=20.0)
            if status != 200 or answer["freed_bytes"] < 100_000 or any(n["full"] for n in answer["nodes"]):
                day.failures.append(f"a reclaim frees too little: {status} {answer}")
            wait_s = 10.0

        # Near the limit a disk may be full again for a moment, until its node has cleaned up.
        until = day.world.now + wait_s
        for number in range(AGAIN_COUNT):
            while (status := self._put(f"again/{number}")) not in (200, 201):
                if day.world.now > until:
                    day.failures.append(
                        f"the keys are deleted, but the disks stay full: {status} at {number}"
                    )
                    return
                day.sleep(0.5)
            day.sleep(0.2)
        day.sleep(2.0)
        if not day.wait(lambda: not any(each.node.host.full_nodes for each in self._processes()), FREE_S):
            day.failures.append("a few new values leave a disk full")
        for machine in self._cluster.machines.values():
            machine.files.capacity_bytes = None

    # ---- deletes in the background ---------------------------------------------------------------

    def _expire_all(self) -> None:
        day, cluster = self._day, self._cluster
        day.ask(day.someone(), "POST", "/v1/leases", {"id": "big", "ttl": "10s"})
        option = day.rng.choice(("lease=big", "ttl=10s"))
        stored = [self._put(f"{next(self._keys)}?{option}", 5 * VALUE) for _ in range(50)]
        if set(stored) != {201}:
            day.errors.append(f"the keys were not stored: {stored}")
        day.sleep(2.0)
        for name in day.rng.sample(sorted(cluster.machines), day.rng.choice((1, 1, len(cluster.machines)))):
            leave_free(cluster, name, day.rng.randint(FREE_BYTES_MIN, 3 * FREE_BYTES_MIN // 2))

        def are_gone() -> bool:
            engines = (replica.machine.engine for each in self._processes() for replica in each.replicas())
            return not any(next(engine.scan(b"hbig/", b"hbig0"), None) for engine in engines)

        if not day.wait(lambda: has_run_out(cluster) or are_gone(), 150.0, 0.5):
            day.failures.append("paced deletes do not end")
        elif day.wait(lambda: has_run_out(cluster), 2.0):
            day.failures.append("deletes have used the last byte")
        for machine in cluster.machines.values():
            machine.files.capacity_bytes = None

    # ---- backups ---------------------------------------------------------------------------------

    def _back_up_often(self) -> None:
        day = self._day
        wanted = 2 * self._cluster.shard_map.count
        for number in range(8):
            self._put(next(self._keys))
            _, cut = day.ask(day.someone(), "POST", f"/v1/backup?id={number}")
            if not number:
                day.ask(day.someone(), "PATCH", "/v1/cluster", {"shards": wanted})
            day.sleep(day.rng.uniform(0.1, 1.0))
            for shard in cut.get("shards", ()):
                target = f"/v1/backup/{shard['id']}?revision={shard['revision']}"
                if (status := day.ask(day.someone(), "GET", target)[0]) != 200:
                    day.failures.append(f"a running backup has lost shard {shard['id']}: {status}")
                day.ask(day.someone(), "DELETE", f"/v1/backup/{shard['id']}/keepalive?id={number}")
            if day.wait(lambda: not unfinished_splits(self._cluster, wanted), 2.0, 0.1):
                return
        day.failures.append("frequent backups block a split")
