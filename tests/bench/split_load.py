"""Measures how long a large shard takes to split, and the latency of calls meanwhile:

    python -m tests.bench.split_load [--keys 1000000] [--seconds 20] [--rate 100]
    python -m tests.bench.split_load --keys 50000 --value-bytes 3000 --seconds 2 --fill 50 --against 4604a584

Three nodes have two shards, and the keys are loaded into the first. Two groups of callers read and write at a
steady rate, one in each shard: first for `--seconds`, then until the large shard has split. With `--fill`,
a second cluster splits while another process adds keys to both shards as fast as it can.
"""

import argparse
import asyncio
import multiprocessing
import random
import tempfile
import time
from collections.abc import Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, nullcontext
from itertools import count, islice
from pathlib import Path
from typing import NamedTuple

from chaos.targets.local import PROJECT, LocalCluster, die_with_parent
from kvstore.client import AsyncClient, Client
from kvstore.placement import ShardMap
from tests.bench.foreground import SMALL_KEYS, Foreground, report, wait_for_rest
from tests.support.releases import released

BATCH = 250
CLIENTS = 4
FILLERS = 4
SPLIT_S_MAX = 1800.0


class Result(NamedTuple):
    took_s: float
    has_ended: bool
    p99_ms: float
    copying_p99_ms: float
    """Without the first and last tenth of the calls. They meet the pauses in which tablets are opened and
    leaders elected, and those weigh more in a shorter split."""


def random_keys(name: str) -> Iterator[str]:
    rng = random.Random(name)
    return (f"key-{rng.getrandbits(48):012x}" for _ in count())


def keys_of(shard: int, name: str, wanted: int) -> list[str]:
    shard_map = ShardMap(2)
    return list(
        islice((key for key in random_keys(name) if shard_map.shard_of(key.encode()) == shard), wanted)
    )


def fill(endpoints: list[str], parts: list[Iterable[str]], value_bytes: int) -> None:
    def put(keys: Iterator[str]) -> None:
        with Client(*endpoints, timeout=60.0) as kv:
            while some := list(islice(keys, BATCH)):
                with kv.batch() as batch:
                    for key in some:
                        batch.put(key, random.randbytes(value_bytes))

    with ThreadPoolExecutor(len(parts)) as threads:
        list(threads.map(put, map(iter, parts)))


def fill_until_killed(endpoints: list[str], value_bytes: int) -> None:
    die_with_parent()
    fill(endpoints, [random_keys(f"fill {number}") for number in range(FILLERS)], value_bytes)


@contextmanager
def filling(endpoints: list[str], value_bytes: int) -> Iterator[None]:
    process = multiprocessing.get_context("spawn").Process(
        target=fill_until_killed, args=(endpoints, value_bytes)
    )
    process.start()
    try:
        yield
        assert process.is_alive(), "the fill has failed"
    finally:
        process.kill()
        process.join()


async def split(client: AsyncClient, limit_s: float) -> bool:
    deadline = time.monotonic() + limit_s
    await client.fetch("PATCH", "/v1/cluster", {"shards": 4})
    while time.monotonic() < deadline:
        shards = (await client.fetch("GET", "/v1/routes"))["shards"]
        if len(shards) > 2:
            return True
        await asyncio.sleep(0.1)
    return False


async def run(endpoints: list[str], options: argparse.Namespace, limit_s: float) -> Result:
    async with AsyncClient(*endpoints, timeout=30) as client:
        # Each caller waits for its answer, so under a fill a few callers would fall ever further behind.
        callers = max(CLIENTS, int(options.rate)) if options.fill else CLIENTS
        groups = {
            name: Foreground(client, callers, options.rate, keys_of(shard, "small", SMALL_KEYS))
            for shard, name in enumerate(("large", "other"))
        }
        await asyncio.sleep(1.0)
        for group in groups.values():
            group.take()
        await asyncio.sleep(options.seconds)
        before, begun = {name: group.take() for name, group in groups.items()}, time.monotonic()
        has_ended = await split(client, limit_s)
        took_s = time.monotonic() - begun
        # The calls that wait for the children's elections count too.
        await asyncio.gather(*(group.end() for group in groups.values()))
        during = {name: group.take() for name, group in groups.items()}
    print(f"the split took {'' if has_ended else 'more than '}{took_s:.1f} s")
    print(f"{'':<12} {'calls':>7} {'p50 ms':>9} {'p99 ms':>9} {'p99.9 ms':>9} {'max ms':>9}")
    for name in groups:
        report(f"{name} before", before[name])
        report(f"{name} during", during[name])
    middle = [wait for each in during.values() for wait in each[len(each) // 10 : len(each) * 9 // 10]]
    p99_ms = report("both during", during["large"] + during["other"])
    return Result(took_s, has_ended, p99_ms, report("both copying", middle))


def measure(code: Path, options: argparse.Namespace, is_filled: bool) -> Result:
    environment = {"PYTHONPATH": str(code), "KVSTORE_TIMEOUTS_FOUNDING_S": "0"}
    with (
        tempfile.TemporaryDirectory(dir=options.directory) as place,
        LocalCluster(Path(place), options.nodes, shards=2, environment=environment) as cluster,
    ):
        cluster.start()
        cluster.wait_until_served(60)
        endpoints, keys = list(cluster.client.values()), keys_of(0, "loaded", options.keys)
        fill(endpoints, [keys[number::FILLERS] for number in range(FILLERS)], options.value_bytes)
        if not is_filled:
            wait_for_rest(cluster)
        with filling(endpoints, options.value_bytes) if is_filled else nullcontext():
            return asyncio.run(run(endpoints, options, options.fill if is_filled else SPLIT_S_MAX))


def comparison(ours: Result, theirs: Result) -> str:
    speed = f"{'' if theirs.has_ended else 'more than '}{theirs.took_s / ours.took_s:.1f} times the speed"
    return (
        f"{speed if ours.has_ended else 'unfinished'}, and {ours.p99_ms / theirs.p99_ms:.2f} times the p99 "
        f"({ours.copying_p99_ms / theirs.copying_p99_ms:.2f} while copying)"
    )


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.bench.split_load")
    parser.add_argument("--nodes", type=int, default=3)
    parser.add_argument("--keys", type=int, default=1_000_000)
    parser.add_argument("--value-bytes", type=int, default=84)
    parser.add_argument("--seconds", type=float, default=20.0)
    parser.add_argument("--rate", type=float, default=100.0, help="calls per second in each shard")
    parser.add_argument(
        "--fill", type=float, metavar="S", help="also split during a fill of at most S seconds"
    )
    parser.add_argument("--against", metavar="COMMIT", help="also measure nodes of this commit")
    parser.add_argument("--directory", type=Path, default=Path("/var/tmp"))
    options = parser.parse_args()
    for is_filled in (False, True) if options.fill else (False,):
        load = "during a fill" if is_filled else "idle"
        print(f"this tree, {load}:", end=" ", flush=True)
        ours = measure(PROJECT, options, is_filled)
        if options.against:
            print(f"{options.against}, {load}:", end=" ", flush=True)
            with tempfile.TemporaryDirectory() as place:
                theirs = measure(released(options.against, Path(place)), options, is_filled)
            print(f"== {load}: {comparison(ours, theirs)}\n")


if __name__ == "__main__":
    main()
