"""The same seeded random requests get the same answers from the etcd port and from a real etcd.

Answers are compared whole, with their revisions and error texts. Only the ids and the term in headers are
left out, and what depends on time or on the order of a hash map. KV_ETCD_SEEDS=N runs N seeds of the slow
test.
"""

import math
import os
import shutil
from collections import Counter

import pytest

from kvstore.errors import InvalidArgument
from kvstore.ports.etcd.api.messages import pb
from kvstore.ports.etcd.handlers import kv
from kvstore.ports.etcd.service import checks, renewals
from kvstore.store import StoreLimits, commands
from kvstore.store.etcd import evaluation, pages, selection
from kvstore.store.etcd.space import PREFIX
from kvstore.store.key_index.ops import IndexKeys
from tests.integration.etcd_answers import answer_of, comparable
from tests.support.etcd_calls import EtcdNode
from tests.support.etcd_requests import KEYS, Requests
from tests.support.etcd_watches import WatchComparison
from tests.support.key_index import tiny_blocks
from tests.support.local_cluster import served_cluster
from tests.support.processes import until
from tests.support.real_etcd import GrpcPeer, real_etcd

pytestmark = pytest.mark.skipif(not shutil.which("etcd"), reason="needs etcd (Debian: etcd-server)")
DUPLICATE = (3, "etcdserver: duplicate key given in txn request")


class Comparison:
    """Of unary calls. Each goes to any of `ports`."""

    def __init__(self, seed, ports, etcd):
        self.requests = Requests(seed)
        self.ports, self.etcd = ports, etcd
        self.outcomes = Counter()

    def both(self, name, request):
        ours = answer_of(self.requests.rng.choice(self.ports), name, request)
        if ours == DUPLICATE and passes_etcds_check(request):
            # etcd would write a key twice at one revision, which the store's history cannot hold.
            self.outcomes["written twice"] += 1
            return
        assert ours == answer_of(self.etcd, name, request), f"{name} {request}"
        self.outcomes[ours[1] if isinstance(ours, tuple) else name] += 1
        if not isinstance(ours, tuple):
            self.requests.revision = max(self.requests.revision, ours.header.revision)
            if name == "Compact":
                self.requests.floor = request.revision


class StreamComparison(Comparison):
    """Also of watches and keepalives."""

    def __init__(self, seed, port, etcd):
        super().__init__(seed, [port], etcd)
        # Waits until etcd serves, which a stream does not.
        self.both("LeaseLeases", pb.LeaseLeasesRequest())
        self.watches = WatchComparison(self.requests, port, etcd)
        self.keepalives = [server.open("LeaseKeepAlive") for server in (port, etcd)]

    def step(self):
        if self.requests.chance(0.04):
            self.watches.step()
        if self.requests.chance(0.02):
            self.keep_alive(pb.LeaseKeepAliveRequest(ID=self.requests.lease()))
        name, request = self.requests.next()
        if name == "Compact":
            self.watches.catch_up()
        self.both(name, request)

    def keep_alive(self, request):
        for stream in self.keepalives:
            stream.write(request)
        [ours], [theirs] = (stream.read() for stream in self.keepalives)
        assert comparable(ours) == comparable(theirs), request

    def finish(self):
        """The last writes reach every watch, so an event that only etcd has sent before them is noticed."""
        for key in KEYS:
            self.both("Put", pb.PutRequest(key=key))
        self.both("DeleteRange", pb.DeleteRangeRequest(key=b"\0", range_end=b"\0"))
        self.watches.compare_events()
        self.outcomes["events"] = self.watches.event_count
        assert self.watches.event_count
        self.watches.close()
        self.keepalives[1].cancel()


def passes_etcds_check(request):
    try:
        checks.check(kv._txn(request, [0]), 128)
    except InvalidArgument:
        return False
    return True


def compare(seed, step_count, directory, monkeypatch):
    """Odd seeds read every range in tiny pages. The shards split twice, and slowly build a key index."""
    # The clock of this node stands still, so a keepalive cannot wait for others.
    monkeypatch.setattr(renewals, "WAIT_S", 0)
    if seed % 2:
        monkeypatch.setattr(pages, "PAGE_COST_MAX", 2)
    node = EtcdNode(shard_count=1, store=StoreLimits(history_revisions=0))
    with real_etcd(directory) as etcd, tiny_blocks():
        comparison = StreamComparison(seed, node, etcd)
        for step in range(step_count):
            if step % 10 == 9:
                node.router.write(
                    node.router.shard_of(PREFIX), commands.encode(None, [IndexKeys(5)]), False, math.inf
                )
            comparison.step()
            if step in (step_count // 3, step_count // 2):
                node.router.split(2 * len(node.router.shards()), is_known=False)
        comparison.finish()
    return comparison.outcomes


def test_random_requests_get_etcds_answers(tmp_path, monkeypatch):
    compare(1, 300, tmp_path, monkeypatch)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(2, 2 + int(os.environ.get("KV_ETCD_SEEDS", "2"))))
def test_many_random_requests_get_etcds_answers(seed, tmp_path, monkeypatch):
    outcomes = compare(seed, 2000, tmp_path, monkeypatch)
    assert len(outcomes) >= 19, "every method has succeeded, and nearly every error has occurred"
    assert outcomes["written twice"] < outcomes["Txn"] / 20


@pytest.mark.slow
def test_three_real_nodes_give_etcds_answers_by_grpc(tmp_path):
    with served_cluster(tmp_path, etcd=True) as cluster, real_etcd(tmp_path) as etcd:
        ports = [GrpcPeer(address) for address in cluster.etcd.values()]
        # A new cluster raises its feature level a moment after it begins to serve.
        request = pb.RangeRequest(key=b"a")
        until(lambda: not any(isinstance(answer_of(port, "Range", request), tuple) for port in ports))
        comparison = Comparison(0, ports, etcd)
        for _ in range(400):
            comparison.both(*comparison.requests.next())
        for port in ports:
            port.channel.close()


BUGS = {
    "filters are ignored": (selection, "has_filters", lambda request: False),
    "later pages are only counted": (selection, "is_complete", lambda request, rows: bool(rows)),
    "a txn is not checked before it runs": (evaluation.Evaluation, "_check", lambda self, leaves: None),
}


@pytest.mark.slow
@pytest.mark.parametrize("bug", BUGS)
def test_the_comparison_finds_a_planted_bug(bug, tmp_path, monkeypatch):
    monkeypatch.setattr(*BUGS[bug])
    with pytest.raises(AssertionError, match=r"^(Range|Txn) "):
        compare(1, 300, tmp_path, monkeypatch)
