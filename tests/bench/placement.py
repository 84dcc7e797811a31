"""Measures the cost of the planner:

    python -m tests.bench.placement [--nodes 10 100 1000]

Processor time and memory of a first placement and of one node that joins or leaves, with about four shards
for each node and three zones.
"""

import argparse
import time
import tracemalloc
from collections.abc import Callable
from functools import partial

from kvstore.placement import Member, Placement, ShardMap, plan_placement
from kvstore.types import NodeId

SHARDS_PER_NODE = 4


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.bench.placement")
    parser.add_argument("--nodes", type=int, nargs="+", default=[10, 100, 1000])
    print("nodes  replicas  first     joins     leaves    moved by them  memory")
    for count in parser.parse_args().nodes:
        _report(count)


def _report(count: int) -> None:
    shards = ShardMap(min(4096, 1 << (count * SHARDS_PER_NODE).bit_length()))
    members = [Member(NodeId(f"n{number}"), f"h{number}", f"z{number % 3}") for number in range(count + 1)]
    plan = partial(plan_placement, shards, replication=3, virtual_nodes=64)
    first, founded = _timed(lambda: plan(members[:-1]))
    plan = partial(plan, movable=founded.keys())
    joins, joined = _timed(lambda: plan(members, current=founded))
    leaves, left = _timed(lambda: plan(members[1:-1], current=founded))
    tracemalloc.start()
    plan(members, current=founded)
    peak_mib = tracemalloc.get_traced_memory()[1] / (1 << 20)
    tracemalloc.stop()
    replicas = 3 * (shards.count + 1)
    moves = f"{_moved(founded, joined)}, {_moved(founded, left)}"
    times = "  ".join(f"{seconds:6.3f} s" for seconds in (first, joins, leaves))
    print(f"{count:5}  {replicas:8}  {times}  {moves:13}  {peak_mib:.1f} MiB")


def _timed(work: Callable[[], Placement]) -> tuple[float, Placement]:
    started = time.process_time()
    result = work()
    return time.process_time() - started, result


def _moved(before: Placement, after: Placement) -> int:
    return sum(len(set(after[shard]) - set(before[shard])) for shard in after)


if __name__ == "__main__":
    main()
