"""Measures how fast a RocksDB tablet is copied into its two halves, and what is left to do after the seal.

python -m tests.bench.split_copy --keys 1000000
"""

import argparse
import random
import tempfile
import time
from collections.abc import Callable
from itertools import batched

from kvstore.files import OsFiles
from kvstore.store import Machine, commands
from kvstore.store.engine.rocks import RocksEngines
from tests.support.split_tablets import seal, start_copy
from tests.support.tablets import Tablet

PUTS_PER_ENTRY = 100


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--keys", type=int, default=1_000_000)
    parser.add_argument("--value-bytes", type=int, default=100)
    parser.add_argument("--puts", type=int, default=50_000, help="between the end of the copy and the seal")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as directory:
        parent = Tablet(RocksEngines(OsFiles()), f"{directory}/parent")
        measure(parent, options.keys, options.value_bytes, options.puts)


def measure(parent: Tablet, key_count: int, value_bytes: int, put_count: int) -> None:
    rng = random.Random(1)

    def put(numbers: list[int]) -> float:
        """Returns the microseconds that the apply of one put took."""
        took_s = 0.0
        for some in batched(numbers, PUTS_PER_ENTRY, strict=False):
            ops = [commands.put(b"key:%09d" % number, rng.randbytes(value_bytes)) for number in some]
            entry = parent.entry([commands.encode(None, ops)])
            took_s += seconds(lambda entry=entry: parent.machine.apply([entry]))
            parent.log.clear()
        return took_s / len(numbers) * 1e6

    put(list(range(key_count)))
    alone_us = put(rng.choices(range(key_count), k=put_count))
    copier, engines = start_copy(parent)
    slices = []
    while not copier.is_whole:
        slices.append(seconds(copier.step))
    slices.sort()
    count, copy_s = copier.copied_count, sum(slices)
    print(f"copy: {count} records in {copy_s:.2f} s, {count / copy_s:.0f} a second")
    median, p99, longest = (slices[int(share * (len(slices) - 1))] * 1e3 for share in (0.5, 0.99, 1))
    print(f"slice: median {median:.1f} ms, p99 {p99:.1f} ms, longest {longest:.1f} ms")
    for engine in engines:
        engine.flush()
    followed_us = put(rng.choices(range(key_count), k=put_count))
    print(f"apply of a put: {alone_us:.1f} us, and {followed_us:.1f} us while it is copied too")
    seal(parent)
    finish_s = seconds(copier.finish)
    flush_s = sum(seconds(engine.flush) for engine in engines)
    open_s = sum(seconds(lambda engine=engine: Machine(engine)) for engine in engines)
    print(f"sealed: finish {finish_s * 1e3:.2f} ms, flush {flush_s * 1e3:.0f} ms, open {open_s * 1e3:.1f} ms")
    for each in (parent.machine, *engines):
        each.close()


def seconds(work: Callable[[], object]) -> float:
    began = time.perf_counter()
    work()
    return time.perf_counter() - began


if __name__ == "__main__":
    main()
