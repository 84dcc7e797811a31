"""Measures a store that is ten times its caches on a slow disk, and what its cold reads do to bystanders.

    python -m tests.bench.cold_disk --revision 717208cf8
    python -m tests.bench.cold_disk --loads gets expiry --read-ms 5

Needs a C compiler. Three nodes hold four shards. Before each load they are restarted, and their tables leave
the page cache (`slow_reads.py`). A revision runs with its own nodes and with this checkout's client.

The loads are `gets` and `overwrites` by 64 callers, one `batch` of 1,000 overwrites, a `scan` of 40,000 keys,
and the `expiry` of 5,000. Their keys are in one shard. Those of the `spread-` loads are in all shards, so no
bystander is spared there. A failed call of a load ends the run.

One bystander uses the shard of the cold keys, and one another shard with the same leader. Each holds a lock
with a TTL of 3 s, and gets a warm key every 10 ms without waiting for earlier answers. `foreign` is
the number of cores that other programs have kept busy meanwhile.

The targets are six times the gets and overwrites of 717208cf8, a p99 under 100 ms in the other shard, and no
lost lock.
"""

import argparse
import asyncio
import math
import os
import tempfile
import time
from collections.abc import Callable, Sequence
from concurrent.futures import Executor, ProcessPoolExecutor
from functools import partial
from itertools import count
from pathlib import Path
from typing import NamedTuple

from kvstore.client import AsyncClient, Client, KvError, LockLost
from tests.bench.cold_disk_loads import LOADS, TAG, TIMEOUT_S, add_sessions, fill
from tests.bench.etcd_compare import machine
from tests.bench.processes import cpu_s
from tests.bench.revisions import source_of
from tests.bench.slow_reads import CACHES_BYTES, MIB, ColdReads, SlowCluster

LOCK_TTL_S = 3.0
GET_EVERY_S = 0.01
AFTERMATH_S = 0.5
"""Bystanders stay this long after a load, because followers apply its writes after the answer."""
SESSION_TTLS_S = (20.0, 60.0)
"""The sessions must be written, and the nodes restarted, within their TTL. If not, the next is tried."""
EXPIRY_LEAD_S = 0.3
HEADING = (
    f"{'':<27}{'other shard, ms':>24}{'same shard, ms':>24}{'cold reads':>20}\n"
    f"{'load':<18}{'keys/s':>9}{f'{"p99":>9}{"longest":>9}{"lock":>6}' * 2}{'on loop':>10}{'in thread':>10}"
    f"{'foreign':>9}"
)


class Bystander(NamedTuple):
    p99_ms: float
    longest_ms: float
    """Infinite if a get has failed."""
    has_kept_lock: bool

    def __str__(self) -> str:
        return f"{self.p99_ms:9.0f}{self.longest_ms:9.0f}{'kept' if self.has_kept_lock else 'LOST':>6}"


class Sample(NamedTuple):
    per_s: float
    other_shard: Bystander
    same_shard: Bystander
    reads: ColdReads
    foreign_cores: float

    def __str__(self) -> str:
        reads = f"{self.reads.on_loop_count:10,}{self.reads.in_threads_count:10,}"
        return f"{self.per_s:9,.0f}{self.other_shard}{self.same_shard}{reads}{self.foreign_cores:9.1f}"


def main() -> None:
    options = parse_options()
    print(machine(options.directory))
    with (
        tempfile.TemporaryDirectory(dir=options.directory, prefix="cold-disk-") as place,
        ProcessPoolExecutor(1) as callers,  # So that a load does not delay the bystanders' event loop.
    ):
        ours = measure_store("ours", Path(place), callers, options)
        for revision in options.revision:
            theirs = measure_store(revision, Path(place), callers, options)
            print(f"\n{f'times {revision}':<18}{'keys/s':>9}{'other p99':>12}{'same p99':>12}")
            for load, own in ours.items():
                print(f"{load:<18}{ratios(own, theirs[load])}")


def measure_store(
    name: str, scratch: Path, callers: Executor, options: argparse.Namespace
) -> dict[str, Sample]:
    samples = {}
    with (
        tempfile.TemporaryDirectory(dir=scratch) as place,
        SlowCluster(Path(place), source_of(name, scratch)) as cluster,
    ):
        cluster.start()
        cluster.wait_until_served(60)
        with Client(*cluster.client.values(), timeout=TIMEOUT_S) as kv:
            fill(kv)
            tags = other_tag(kv), TAG
            for tag in tags:
                kv.put(f"{tag}/warm", "warm")
        sizes = f"{cluster.tables_bytes() / MIB:.0f} MiB of tables, {CACHES_BYTES / MIB:.0f} MiB of caches"
        print(f"\n{name}: {sizes}, reads of {options.read_ms:g} ms\n{HEADING}", flush=True)
        for load in (each for each in LOADS if each in options.loads):
            samples[load] = measure(cluster, load, tags, callers, options.read_ms)
            print(f"{load:<18}{samples[load]}", flush=True)
    return samples


def measure(
    cluster: SlowCluster, load: str, tags: Sequence[str], callers: Executor, read_ms: float
) -> Sample:
    addresses = list(cluster.client.values())
    callers_pid = callers.submit(os.getpid).result()
    (reboot_before_expiry if load == "expiry" else reboot)(cluster, tags)
    pids = [os.getpid(), callers_pid, *map(cluster.pid, cluster.names)]

    def run() -> float:
        cluster.chill(read_ms)
        return callers.submit(LOADS[load], addresses).result()

    began_at, before_s = time.monotonic(), foreign_cpu_s(pids)
    per_s, (other_shard, same_shard) = asyncio.run(beside_bystanders(run, addresses, tags))
    foreign_cores = max(0, foreign_cpu_s(pids) - before_s) / (time.monotonic() - began_at)
    if len({cluster.leader_of_key(tag) for tag in tags}) > 1:
        print(f"warning: a leader has changed during {load}")
    return Sample(per_s, other_shard, same_shard, cluster.cold_reads(), foreign_cores)


async def beside_bystanders(
    run: Callable[[], float], addresses: Sequence[str], tags: Sequence[str]
) -> tuple[float, list[Bystander]]:
    all_ready, over = asyncio.Barrier(len(tags) + 1), asyncio.Event()
    async with asyncio.TaskGroup() as group:
        bystanders = [group.create_task(stand_by(addresses, tag, all_ready, over)) for tag in tags]
        await all_ready.wait()
        per_s = await asyncio.to_thread(run)
        await asyncio.sleep(AFTERMATH_S)
        over.set()
    return per_s, [each.result() for each in bystanders]


async def stand_by(
    addresses: Sequence[str], tag: str, all_ready: asyncio.Barrier, over: asyncio.Event
) -> Bystander:
    async with AsyncClient(*addresses, timeout=TIMEOUT_S) as kv:
        get = partial(timed_get_ms, kv, f"{tag}/warm")
        await get()
        gets, has_kept_lock = [], True
        try:
            async with kv.lock(f"{tag}/lock", ttl=LOCK_TTL_S):
                await all_ready.wait()
                while not over.is_set():
                    gets.append(asyncio.create_task(get()))
                    await asyncio.sleep(GET_EVERY_S)
        except LockLost:
            has_kept_lock = False
        times_ms = sorted(await asyncio.gather(*gets))
    return Bystander(times_ms[math.ceil(0.99 * len(times_ms)) - 1], times_ms[-1], has_kept_lock)


async def timed_get_ms(kv: AsyncClient, key: str) -> float:
    began_at = time.monotonic()
    try:
        await kv.get(key)
    except KvError:
        return math.inf
    return 1000 * (time.monotonic() - began_at)


def other_tag(kv: Client) -> str:
    """A hash tag of a shard that does not hold `TAG`."""
    cold_shard = kv.explain(TAG)["shard"]
    return next(tag for tag in map("{{other-{}}}".format, count()) if kv.explain(tag)["shard"] != cold_shard)


def reboot_before_expiry(cluster: SlowCluster, tags: Sequence[str]) -> None:
    """Write the sessions, reboot, and return just before they are due."""
    for ttl_s in SESSION_TTLS_S:
        due_at = time.monotonic() + ttl_s
        with Client(*cluster.client.values(), timeout=TIMEOUT_S) as kv:
            add_sessions(kv, due_at)
        reboot(cluster, tags)
        if (early_s := due_at - EXPIRY_LEAD_S - time.monotonic()) > 0:
            time.sleep(early_s)
            return
    raise SystemExit("the sessions were due before the nodes had restarted; the machine is too busy")


def reboot(cluster: SlowCluster, tags: Sequence[str]) -> None:
    """Afterwards one node leads the shards of `tags`, and each other node one of the rest. Only a leader
    reads for gets and scans, so a bystander at another node would notice nothing."""
    cluster.reboot()
    first, *others = cluster.names
    with Client(*cluster.client.values(), timeout=TIMEOUT_S) as kv:
        wanted = {kv.explain(tag)["shard"]: first for tag in tags}
        wanted |= zip([shard for shard in range(cluster.shards) if shard not in wanted], others, strict=True)
        for shard, leader in wanted.items():
            kv.fetch("POST", f"/v1/shards/{shard}/transfer", {"to": leader})


def foreign_cpu_s(pids: Sequence[int]) -> float:
    """The processor time that the machine has spent outside of these processes."""
    user, nice, system = map(int, Path("/proc/stat").read_text().split()[1:4])
    return (user + nice + system) / os.sysconf("SC_CLK_TCK") - sum(map(cpu_s, pids))


def ratios(ours: Sample, theirs: Sample) -> str:
    other_p99 = ours.other_shard.p99_ms / theirs.other_shard.p99_ms
    same_p99 = ours.same_shard.p99_ms / theirs.same_shard.p99_ms
    return f"{ours.per_s / theirs.per_s:9.2f}{other_p99:12.2f}{same_p99:12.2f}"


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument(
        "--revision", action="append", default=[], metavar="REV", help="or a checkout; may be repeated"
    )
    parser.add_argument("--loads", nargs="+", choices=list(LOADS), default=list(LOADS))
    parser.add_argument("--read-ms", type=float, default=2.0, help="the time of a cold read")
    parser.add_argument("--directory", type=Path, default=Path("/var/tmp"), help="for the nodes' files")
    return parser.parse_args()


if __name__ == "__main__":
    main()
