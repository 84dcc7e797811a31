"""Real nodes under a cap on their memory, and what the cases of all ports share.

The cap is held against the kernel's record of a process's peak (`VmHWM`). That needs no privileges, and
unlike a cgroup it tells by how much a request has missed.

The small size finds what holds each value twice; only the full one finds what holds each once.
"""

import re
import resource
import shutil
from collections.abc import Callable
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

from kvstore.base.config.settings import GIB, MIB, Config
from tests.support.local_cluster import served_cluster

CAP_BYTES = GIB
"""What `docs/operations/production.md` asks for."""
RUNAWAY_BYTES = 4 * GIB
"""An allocation beyond this fails, so that a faulty node cannot take the machine's memory."""
WAIT_S = 600
DEFAULTS = Config(cluster="any", nodes=())
PATIENT = {"request_s": WAIT_S, "header_s": WAIT_S, "body_s": WAIT_S, "disk_dead_s": WAIT_S}
PATIENT |= {"disk_stall_ms": WAIT_S * 1000}
LATE_ELECTIONS = {"election_ms_min": 8000, "election_ms_max": 10_000}
"""Only time limits differ from the defaults, so that a busy machine fails no request."""
SHARDS = 2
VALUE = b"v" * MIB


class Size(NamedTuple):
    nodes: int
    values: int
    """How many values of 1 MiB a port's keys hold at first."""
    other_values: int
    """The same after a case has deleted them, and for each Redis collection."""
    words: int
    """The most keys or members in one request, where the limits allow more."""


class Case(NamedTuple):
    name: str
    operations: tuple[str, ...]
    """The names, in the port's table, of the operations for which this is the most expensive request."""
    run: Callable


class Cases(list):
    """The cases of one port. They run in this order, but each also runs alone."""

    def add(self, *operations):
        def enter(run):
            self.append(Case(run.__name__, operations, run))
            return run

        return enter


class Nodes:
    def __init__(self, cluster, size):
        self.cluster = cluster
        self.size = size
        self.asked = cluster.names[0]
        """The node that gets the requests."""
        self.sent = set()
        """The operations that the present case has sent."""
        self.refusals = set()
        """The limits by which they were refused."""
        self.cap_bytes = CAP_BYTES
        """The present case may add what the manual asks for on top."""
        self.stocks = {}
        """What the cases have stored and not yet deleted, by a name of their choice."""
        self._filled = set()
        self._log_lengths = dict.fromkeys(cluster.names, 0)
        self._stop_runaways()

    def stock(self, name, fill):
        """Returns the result of `fill(count)`, which is called only if the stock is not there."""
        if name not in self.stocks:
            self.stocks[name] = fill(self.size.other_values if name in self._filled else self.size.values)
            self._filled.add(name)
        return self.stocks[name]

    def run(self, case, port):
        """Runs a case at the next node, and returns the highest peak of any node's memory."""
        names = self.cluster.names
        self.asked = names[(names.index(self.asked) + 1) % len(names)]
        if self.cluster.running() != names:
            # An earlier case has failed for that.
            self._log_lengths = {name: len(self.cluster.log(name)) for name in names}
            self.restart()
        self.sent.clear()
        self.refusals.clear()
        self.cap_bytes = CAP_BYTES
        for pid in self._pids(*names):
            with suppress(OSError):  # then the peak is that of all cases so far
                Path(f"/proc/{pid}/clear_refs").write_text("5")
        try:
            with closing(port(self)) as client:
                case.run(client)
        finally:
            self.cluster.complain_about_dead()
        assert set(case.operations) <= self.sent
        return self.check()

    def restart(self):
        """Kills all nodes, and checks them after they have replayed their logs."""
        for name in self.cluster.running():
            self.cluster.kill(name)
        self.cluster.start()
        self._stop_runaways()
        self.cluster.wait_until_served(WAIT_S)
        return self.check()

    def check(self):
        """Every node has applied all entries and is healthy, and none has passed the cap."""
        cluster = self.cluster
        for name in cluster.names:
            cluster.get(name, "/v1/kv?prefix=none", WAIT_S)
            log = cluster.log(name)
            news, self._log_lengths[name] = log[self._log_lengths[name] :], len(log)
            assert not re.search("Traceback|MemoryError|quarantined", news), news
        # A follower that has fallen behind may have to fetch a snapshot of several GiB.
        cluster.wait_until(
            lambda: cluster.get(self.asked, "/v1/cluster", WAIT_S)["health"] == "ok", WAIT_S, "not healthy"
        )
        peak = self.memory("VmHWM")
        assert peak <= self.cap_bytes, f"a node has used {peak // MIB} MiB"
        return peak

    def memory(self, field):
        """Of the node that has most, with its process for scripts."""

        def of(pid):
            return int(re.search(rf"{field}:\s*(\d+)", Path(f"/proc/{pid}/status").read_text())[1]) << 10

        return max(sum(map(of, self._pids(name))) for name in self.cluster.names)

    def _pids(self, *names):
        for pid in map(self.cluster.pid, names):
            yield pid
            with suppress(OSError):
                yield from map(int, Path(f"/proc/{pid}/task/{pid}/children").read_text().split())

    def _stop_runaways(self):
        for name in self.cluster.names:
            resource.prlimit(self.cluster.pid(name), resource.RLIMIT_DATA, (RUNAWAY_BYTES, RUNAWAY_BYTES))


@contextmanager
def capped_nodes(directory, size):
    options = {"nodes": size.nodes, "shards": SHARDS, "etcd": True, "redis": True}
    timeouts = PATIENT | LATE_ELECTIONS if size.nodes > 1 else PATIENT
    # A write on the Redis port gets at most half of a session's lifetime.
    settings = {"timeouts": timeouts, "sessions": {"lifetime_s": 2 * WAIT_S}}
    try:
        with served_cluster(directory, WAIT_S, settings=settings, **options) as cluster:
            yield Nodes(cluster, size)
    finally:
        for data in directory.glob("*/data"):
            shutil.rmtree(data)


def pieces(items, count):
    return [items[first : first + count] for first in range(0, len(items), count)]
