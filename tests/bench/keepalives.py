"""Prints the processor time of three servers per keepalive, less idle time, for etcd and the etcd port.

    python -m tests.bench.keepalives

Needs Go. The keepalives arrive one by one, evenly spaced, at etcd's leader and at our first node.
"""

import argparse
import tempfile
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path

from chaos.targets.local import PROJECT
from kvstore.placement.auto import auto_shards
from tests.bench.etcd_compare import Running, etcd_cluster, our_cluster
from tests.bench.load import Load


def cpu_s_during(running: Running, work: Callable[[], None]) -> float:
    before = sum(running.cpu_s().values())
    work()
    return sum(running.cpu_s().values()) - before


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--rate", type=int, default=300, help="keepalives per second")
    parser.add_argument("--seconds", type=float, default=10)
    parser.add_argument("--directory", type=Path, default=Path("/var/tmp"), help="on the disk to be used")
    options = parser.parse_args()
    load = Load(options.directory / "kvstore-bench", 0)
    systems = {
        "etcd": partial(etcd_cluster, str(load.etcd)),
        "etcd port": partial(our_cluster, auto_shards(3, 3), PROJECT, etcd=True),
    }
    for name, start in systems.items():
        with tempfile.TemporaryDirectory(dir=options.directory) as place, start(Path(place)) as running:
            keep_alive = partial(load.keep_alive, running.address, options.rate)
            keep_alive(1)
            busy_s = cpu_s_during(running, partial(keep_alive, options.seconds))
            idle_s = cpu_s_during(running, partial(time.sleep, options.seconds))
        print(f"{name:<10} {(busy_s - idle_s) / options.rate / options.seconds * 1e6:5.0f} us", flush=True)


if __name__ == "__main__":
    main()
