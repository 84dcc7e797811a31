"""etcd's watches and leases on whole clusters. `tests/sim/planted/bugs/etcd_watches.py` has the bugs that
these show.

etcd's watches are told at once on every node and miss nothing across a split; a lease's keys go at one
revision.
"""

from unittest.mock import patch

import pytest

from kvstore.node.replication.status import ASK_S
from kvstore.ports.etcd.api.methods import METHODS
from kvstore.ports.etcd.dispatch import EtcdPort
from kvstore.store.etcd import apply, pages
from kvstore.store.etcd.ops import EtcdAdvance
from tests.sim.stages.script import Script
from tests.sim.stages.split_stages import hosted
from tests.sim.world.slices import slices
from tests.support.etcd_calls import LocalCall

AT_ONCE_S = 0.05
"""Less than a tick of the feeds, and than the delay with which followers apply."""


class Cluster(Script):
    """Four nodes, of which one has no replica."""

    def __init__(self) -> None:
        super().__init__(nodes=4)
        self.start()
        self.run(1.5)
        self.names = list(self.cluster.processes)
        self.ports = {name: EtcdPort(self.process(name).etcd.service) for name in self.names}
        [self.outsider] = [name for name in self.names if 0 not in hosted(self, name)]

    def call(self, name, method, **fields):
        call = LocalCall(self.ports[name], method, METHODS[method].request(**fields))
        self.run_until(lambda: call.is_ended, 6.0, "the call is answered")
        return call.result()

    def watch(self, name, requires_leader=False, **fields) -> LocalCall:
        stream = LocalCall(self.ports[name], "Watch", requires_leader=requires_leader)
        stream.write(create_request=fields)
        self.run_until(lambda: bool(stream.messages), 6.0, "the watch is created")
        assert stream.read()[0].created
        return stream


def revisions_of(stream: LocalCall) -> list[int]:
    return [event.kv.mod_revision for message in stream.messages for event in message.events]


def test_events_and_the_answers_to_progress_requests_come_at_once_on_every_node() -> None:
    cluster = Cluster()
    streams = [cluster.watch(name, key=b"a") for name in cluster.names]
    for _ in range(3):
        cluster.run(1.13)
        revision = cluster.call(cluster.leader(), "Put", key=b"a").header.revision
        cluster.run(AT_ONCE_S)
        assert [revisions_of(stream)[-1:] for stream in streams] == [[revision]] * 4, "told late"
    revision = cluster.call(cluster.leader(), "Put", key=b"other").header.revision
    for stream in streams:
        stream.read()
        stream.write(progress_request={})
    cluster.run(AT_ONCE_S)
    answers = [[(each.watch_id, each.header.revision) for each in stream.read()] for stream in streams]
    assert answers == [[(-1, revision)]] * 4, "no progress"
    cluster.check()


def test_watches_go_on_across_the_revisions_that_an_import_skips() -> None:
    cluster = Cluster()
    name = cluster.outsider
    streams = [cluster.watch(each, key=b"a") for each in cluster.names]
    streams[0].is_backed_up = True
    before = [cluster.call(name, "Put", key=b"a").header.revision for _ in range(3)]
    space = cluster.process(name).etcd.service.space
    space.write(EtcdAdvance(5_000_000), space._backend.runtime.now() + 5)
    cluster.run(1.0)
    resumed = [cluster.watch(name, key=b"a", start_revision=at) for at in (before[-1] + 1, 5_000_001)]
    behind = LocalCall(cluster.ports[name], "Watch")
    behind.write(create_request={"key": b"a", "start_revision": 5_000_000})
    cluster.call(name, "Put", key=b"a")
    streams[0].drain()
    cluster.run(1.0)
    assert [revisions_of(each) for each in streams] == [[*before, 5_000_002]] * 4, "cut off"
    assert [revisions_of(each) for each in resumed] == [[5_000_002]] * 2
    assert behind.messages[-1].compact_revision == 5_000_001
    cluster.check()


@pytest.mark.slow
def test_watches_and_leases_go_on_across_a_split() -> None:
    cluster = Cluster()
    streams = [cluster.watch(name, key=b"a", range_end=b"c") for name in cluster.names]
    streams[0].is_backed_up = True
    name = cluster.outsider
    cluster.call(name, "LeaseGrant", ID=1, TTL=2)
    keepalives = LocalCall(cluster.ports[name], "LeaseKeepAlive")
    written = [cluster.call(name, "Put", key=b"b", lease=1).header.revision]
    cluster.set_cluster(shards=2)
    while len(written) < 15 or not cluster.process(name).node.router.shard_map.sealed:
        keepalives.write(ID=1)
        written.append(cluster.call(name, "Put", key=b"a", lease=1).header.revision)
        cluster.run(0.2)
    assert {each.TTL for each in keepalives.read()} == {2}
    streams[0].drain()
    cluster.run(2.5)
    expiry = written[-1] + 1
    assert [revisions_of(stream) for stream in streams] == [[*written, expiry, expiry]] * 4, "changes differ"
    cluster.check()


@pytest.mark.slow
def test_a_stream_that_requires_a_leader_outlasts_a_delete_that_takes_long() -> None:
    cluster = Cluster()
    keys = {"key": b"a", "range_end": b"b"}
    cluster.call(cluster.leader(), "Txn", success=[{"request_put": {"key": b"a%d" % n}} for n in range(20)])
    streams = [cluster.watch(name, requires_leader=True, **keys) for name in cluster.names]
    until = cluster.world.now + 8.0
    with slices(1, lambda _replica: max(0.0, until - cluster.world.now)):
        delete = LocalCall(
            cluster.ports[cluster.leader()], "DeleteRange", METHODS["DeleteRange"].request(**keys)
        )
        cluster.run(7.5)
        assert not delete.is_ended
        cluster.run(3.0)
    assert [(each.is_ended, len(revisions_of(each))) for each in streams] == [(False, 20)] * 4
    cluster.check()


@pytest.mark.slow
def test_a_stream_that_requires_a_leader_ends_only_on_nodes_that_are_cut_off() -> None:
    cluster = Cluster()
    cut_off = {cluster.leader(), cluster.outsider}
    strict = {name: cluster.watch(name, requires_leader=True, key=b"a") for name in cluster.names}
    patient = [cluster.watch(name, key=b"a") for name in sorted(cut_off)]
    for name in sorted(cut_off):
        cluster.part(name)
    cluster.run(4.0 + ASK_S)
    assert {name: each.failure.text for name, each in strict.items() if each.is_ended} == dict.fromkeys(
        cut_off, "etcdserver: no leader"
    )
    revision = cluster.call(min(strict.keys() - cut_off), "Put", key=b"a").header.revision
    cluster.mend()
    cluster.run_until(lambda: all(revisions_of(each) == [revision] for each in patient), 12.0, "they go on")
    cluster.check()


@pytest.mark.slow
@patch.object(apply, "PART_CHANGES", 4)
@patch.object(pages, "PAGE_COST_MAX", 10)
def test_a_large_delete_and_a_range_stream_outlast_a_crash_and_a_split() -> None:
    cluster = Cluster()
    name, leader, everything = cluster.outsider, cluster.leader(), {"key": b"k", "range_end": b"l"}
    names = [b"k%02d" % number for number in range(30)]
    revision = cluster.call(
        name, "Txn", success=[{"request_put": {"key": key}} for key in names]
    ).header.revision
    watches = [cluster.watch(each, **everything) for each in cluster.names if each != leader]
    watches[0].is_backed_up = True

    def stall(_) -> None:
        listing.is_backed_up = len(listing.messages) == 1

    request = METHODS["RangeStream"].request(**everything)
    listing = LocalCall(cluster.ports[name], "RangeStream", request, on_message=stall)
    cluster.run_until(lambda: listing.is_backed_up, 1.0, "the stream has begun")
    delete = LocalCall(cluster.ports[name], "DeleteRange", METHODS["DeleteRange"].request(**everything))
    cluster.cut(leader, name)
    cluster.run_until(
        lambda: cluster.replica(leader).machine.revision > revision, 1.0, "the keys are deleted"
    )
    cluster.cut_power(leader)
    cluster.mend()
    cluster.start(leader)
    cluster.run_until(lambda: delete.is_ended, 20.0, "the delete is answered")
    assert (delete.result().deleted, delete.result().header.revision) == (30, revision + 1)
    cluster.split(2, name)
    watches[0].drain()
    listing.drain()
    cluster.run(2.0)
    for watch in watches:
        messages = [
            [(each.kv.key, each.kv.mod_revision) for each in message.events] for message in watch.messages
        ]
        assert messages == [[(key, revision + 1) for key in names]], "the events are not whole"
    assert (listing.is_ended, listing.failure) == (True, None)
    assert [each.key for message in listing.messages for each in message.range_response.kvs] == names
    cluster.check()


@pytest.mark.slow
def test_a_stream_that_requires_a_leader_ends_at_a_node_whose_links_lose_data() -> None:
    cluster = Cluster()
    sick = cluster.leader()
    streams = {name: cluster.watch(name, requires_leader=True, key=b"a") for name in cluster.names}
    cluster.network.frame_bytes_max |= dict.fromkeys(cluster.cluster.links_from(sick), 1400)
    for _ in range(12):
        cluster.send(sick, "PUT", "/v1/kv/large", bytes(3000))
        LocalCall(cluster.ports[cluster.outsider], "Put", METHODS["Put"].request(key=b"a", value=bytes(3000)))
        cluster.run(1.0)
    assert [name for name, each in streams.items() if each.is_ended] == [sick]


def test_a_watch_gets_each_change_once_while_the_disk_of_its_node_hangs_and_afterwards() -> None:
    cluster = Cluster()
    leader = cluster.leader()
    sick = min({*cluster.names} - {leader, cluster.outsider})
    stream = cluster.watch(sick, key=b"a")
    disk = cluster.cluster.machines[sick].disk
    disk.hung_until, disk.hung_thread = cluster.world.now + 10.0, "wal"
    revisions = []
    for second in range(14):
        revisions.append(cluster.call(leader, "Put", key=b"a").header.revision)
        cluster.run(1.0)
        assert second < 4 or revisions_of(stream) == revisions
    cluster.check()
