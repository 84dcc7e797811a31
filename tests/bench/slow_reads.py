"""Nodes with small caches, on a disk that delays the first read of each page of a table (`slow_reads.c`)."""

import mmap
import struct
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import NamedTuple

from chaos.targets.local import LocalCluster

MIB = 1 << 20
STORAGE = {"block_cache_bytes": MIB, "write_buffer_bytes": 4 * MIB, "scrub_s": 0}
"""A scrub would read all tables, and so warm them."""
PLACEMENT = {"moves_max": 0}
"""Keeps the balancer from moving leaders during a load."""
HEADS_KEPT = 4096
HEAD_BYTES = 250
CACHES_BYTES = STORAGE["block_cache_bytes"] + STORAGE["write_buffer_bytes"] + HEADS_KEPT * HEAD_BYTES
NODE_PROGRAM = f"""
from kvstore.node.parts import resources
from kvstore.server.main import main
assert resources.HEADS_KEPT
resources.HEADS_KEPT = {HEADS_KEPT}
main()
"""
"""The cache of heads has no setting."""
SETTLE_S = 1.5
"""For the flushes and compactions that follow a start. Tables written after the chill stay warm."""

HEADER = struct.Struct("4q")
PAGES_MAX = 1 << 24
"""This and `HEADER` are the layout of `disk` in `slow_reads.c`."""


class ColdReads(NamedTuple):
    on_loop_count: int
    in_threads_count: int


class SlowCluster(LocalCluster):
    """Three nodes with four shards, running the package in `source`. Reads are fast until `chill`."""

    def __init__(self, directory: Path, source: Path, *, etcd: bool = False, redis: bool = False) -> None:
        super().__init__(
            directory, 3, 4, {"storage": STORAGE, "placement": PLACEMENT}, etcd=etcd, redis=redis
        )
        self.python_path = [source]
        library, code = directory / "slow_reads.so", Path(__file__).with_suffix(".c")
        subprocess.run(["cc", "-std=c23", "-O2", "-shared", "-fPIC", code, "-o", library, "-ldl"], check=True)
        self._disks: list[mmap.mmap] = []
        for name in self.names:
            path = directory / f"{name}.disk"
            with path.open("w+b") as file:
                file.truncate(HEADER.size + PAGES_MAX)
                self._disks.append(mmap.mmap(file.fileno(), 0))
            self.node_environment[name] = {"LD_PRELOAD": str(library), "SLOW_READS": str(path)}

    def command(self, name: str) -> list[str]:
        python, _, _, *arguments = super().command(name)
        return [python, "-c", NODE_PROGRAM, *arguments]

    def reboot(self) -> None:
        """Restart all nodes, to empty their own caches. Reads are fast until the next `chill`."""
        for disk in self._disks:
            HEADER.pack_into(disk, 0, 0, 0, 0, 0)
        with ThreadPoolExecutor() as pool:
            list(pool.map(self.stop, self.names))
        self.start()
        self.wait_until_served(60)
        time.sleep(SETTLE_S)

    def chill(self, read_ms: float) -> None:
        """Take all tables out of the page cache, and count the cold reads from zero."""
        for disk in self._disks:
            disk[HEADER.size :] = bytes(PAGES_MAX)
            HEADER.pack_into(disk, 0, round(read_ms * 1000), time.time_ns(), 0, 0)

    def cold_reads(self) -> ColdReads:
        """Of all nodes, since the last `chill`."""
        counts = (HEADER.unpack_from(disk)[2:] for disk in self._disks)
        return ColdReads(*map(sum, zip(*counts, strict=True)))

    def tables_bytes(self) -> int:
        """Of the node that has the least."""
        return min(sum(each.stat().st_size for each in path.rglob("*.sst")) for path in self.data.values())
