"""etcd's leases. `tests/integration/test_etcd_comparison.py` compares their answers with a real etcd's."""

import pytest

from kvstore.ports.etcd.api.status import Status
from kvstore.ports.etcd.handlers import leases as port_leases
from kvstore.ports.etcd.service import leases as service_leases
from kvstore.ports.etcd.service import renewals
from kvstore.store import commands
from kvstore.store.etcd import leases as store_leases
from kvstore.store.etcd.ops import EtcdRevoke
from kvstore.store.etcd.space import PREFIX, lease_id
from kvstore.store.txn.ops import Compare, Decide, Prepare
from tests.sim.world.slices import single_steps
from tests.support.etcd_calls import EtcdNode, secured_etcd
from tests.support.packed_queries import ask_packed
from tests.support.users import add_user, token_of

ALL = {"key": b"\0", "range_end": b"\0"}


def leased(*keys, ttl=10):
    node = EtcdNode(shard_count=1)
    node.call("LeaseGrant", ID=7, TTL=ttl)
    for key in keys:
        node.call("Put", key=key, value=b"12345678", lease=7)
    return node


def apply(node, op):
    return node.router._apply(node.router.shard_of(PREFIX), commands.encode(None, [op])).result.results[0]


def expire_after(node, delay_ms):
    node.router.clock_ms += delay_ms
    apply(node, commands.expire(1, 50))


def keys_of(node):
    return [kv.key for kv in node.call("Range", **ALL).kvs]


def machine_of(node):
    return node.router.machines[node.router.shard_of(PREFIX)]


def test_a_lease_without_a_number_gets_a_positive_one_and_at_least_two_seconds():
    node = EtcdNode()
    granted = [node.call("LeaseGrant", TTL=ttl) for ttl in (-5, 0, 1, 2)]
    assert [each.TTL for each in granted] == [2] * 4
    assert len({each.ID for each in granted if each.ID > 0}) == 4


@pytest.mark.parametrize("shards", [1, 4])
@pytest.mark.parametrize(
    "end", [lambda node: expire_after(node, 10_000), lambda node: node.call("LeaseRevoke", ID=7)]
)
def test_the_end_deletes_all_keys_at_one_revision_and_leaves_no_work_also_after_splits(end, shards):
    node = leased(b"b", b"a", b"moved")
    revision = node.call("Put", key=b"moved").header.revision
    node.router.split(shards, is_known=False)
    watch = node.open("Watch")
    watch.write(create_request=ALL)
    end(node)
    [_, deleted] = watch.read()
    assert [(event.type, event.kv.key, event.kv.mod_revision) for event in deleted.events] == [
        (1, b"a", revision + 1),
        (1, b"b", revision + 1),
    ]
    assert node.call("LeaseTimeToLive", ID=7).TTL == -1
    assert not machine_of(node).has_lease_ends
    assert ask_packed(machine_of(node), ["lease_shards", 1]) == []


def test_every_keepalive_gives_the_whole_ttl():
    node = leased(b"a")
    stream = node.open("LeaseKeepAlive")
    node.router.clock_ms += 100
    stream.write(ID=7)
    expire_after(node, 9_999)
    assert keys_of(node) == [b"a"]
    expire_after(node, 1)
    assert keys_of(node) == []
    stream.write(ID=7)
    node.runtime.run(renewals.WAIT_S)
    assert [(each.ID, each.TTL) for each in stream.read()] == [(7, 10), (7, 0)]


def test_keepalives_run_together_up_to_a_limit_and_are_answered_in_order():
    node = leased()
    stream, numbers = node.open("LeaseKeepAlive"), range(1, port_leases.RENEWALS_MAX + 5)
    held = node.router.held = []
    for number in numbers:
        stream.write(ID=number)
    stream.half_close()
    batches = []
    while held:
        held.pop()()
        node.runtime.run(renewals.WAIT_S)
        batches.append([each.ID for each in stream.read()])
    assert [len(each) for each in batches] == [1, port_leases.RENEWALS_MAX, 3]
    assert sum(batches, []) == list(numbers)
    assert (stream.is_ended, stream.failure) == (True, None)


def test_large_batches_of_keepalives_are_answered_in_slices():
    node = leased()
    streams = [node.open("LeaseKeepAlive") for _ in range(3)]
    held = node.router.held = []
    for stream in streams:
        for number in range(1, renewals.FULL_COUNT + 2):
            stream.write(ID=number)
    with single_steps(lambda: 1.0):
        while held:
            held.pop()()
            node.runtime.run(renewals.WAIT_S)
        assert [len(each.read()) for each in streams] == [1, 1, 1]
        for _ in streams:
            node.runtime.run(1.0)
            assert sum(len(each.read()) for each in streams) == renewals.FULL_COUNT


def test_keepalives_that_share_a_command_get_their_own_answers():
    node = leased()
    streams = [node.open("LeaseKeepAlive") for _ in range(4)]
    held = node.router.held = []
    for stream, number in zip(streams, (7, 8, 7, 9), strict=True):
        stream.write(ID=number)
    node.runtime.run(renewals.WAIT_S)
    assert len(held) == 2
    while held:
        held.pop()()
    answers = [(each.ID, each.TTL) for stream in streams for each in stream.read()]
    assert answers == [(7, 10), (8, 0), (7, 10), (9, 0)]


def test_a_keepalive_that_is_repeated_in_a_batch_is_answered_each_time():
    node = leased()
    stream = node.open("LeaseKeepAlive")
    held = node.router.held = []
    for number in (9, 7, 8, 7):
        stream.write(ID=number)
    while held:
        held.pop()()
        node.runtime.run(renewals.WAIT_S)
    assert [(each.ID, each.TTL) for each in stream.read()] == [(9, 0), (7, 10), (8, 0), (7, 10)]


def test_a_revoke_whose_answer_is_lost_in_a_split_succeeds():
    node = leased(b"a")
    node.router.splits_unanswered = 2
    assert node.call("LeaseRevoke", ID=7).header.revision == 3


@pytest.mark.parametrize(("limit", "value"), [("KEYS_MAX", 2), ("BYTES_MAX", 100)])
def test_keys_beyond_the_limit_go_at_later_revisions_before_a_revoke_answers(monkeypatch, limit, value):
    monkeypatch.setattr(store_leases, limit, value)
    node = leased(b"a", b"b", b"c", b"d")
    assert node.call("LeaseRevoke", ID=7).header.revision == 6
    assert keys_of(node) == []
    assert [kv.key for kv in node.call("Range", revision=6, **ALL).kvs] == [b"c", b"d"]


def test_an_entry_that_has_deleted_many_keys_leaves_further_leases_for_the_next(monkeypatch):
    monkeypatch.setattr(store_leases, "KEYS_MAX", 2)
    node = leased(b"a", b"b")
    node.call("LeaseGrant", ID=8, TTL=10)
    node.call("Put", key=b"c", lease=8)
    expire_after(node, 10_000)
    assert keys_of(node) == [b"c"]
    expire_after(node, 0)
    assert keys_of(node) == []


def test_a_lease_ends_only_after_a_transaction_that_reads_one_of_its_keys():
    node = leased(b"a", b"b")
    apply(node, Prepare(b"t", 5_000, [[0, 5_000]], [Compare(PREFIX + b"b", 0, 0, 3)], [], [], None, False))
    expire_after(node, 10_000)
    with pytest.raises(Status):
        node.call("LeaseRevoke", ID=7)
    assert keys_of(node) == [b"a", b"b"]
    apply(node, Decide(b"t", commit=False, branch=False))
    expire_after(node, 0)
    assert keys_of(node) == []


def test_keys_and_leases_are_listed_whole_without_the_leases_of_http(monkeypatch):
    monkeypatch.setattr(service_leases, "PAGE_ITEMS", 2)
    keys = [b"%d" % number for number in range(5)]
    node = leased(*keys)
    for number, ttl in ((-1, 5), (1, 30), (2, 20)):
        node.call("LeaseGrant", ID=number, TTL=ttl)
    for name in ("a", "~a", "~b", "~c"):
        assert node.ask_json("POST", "/v1/leases", {"id": name, "ttl": "9s"}).status == 201
    assert list(node.call("LeaseTimeToLive", ID=7, keys=True).keys) == keys
    assert [each.ID for each in node.call("LeaseLeases").leases] == [-1, 7, 2, 1]


@pytest.mark.parametrize("method", ["LeaseTimeToLive", "LeaseRevoke"])
def test_a_lease_is_only_for_its_owner(method):
    node = secured_etcd(ann=["etcd-write"], bob=["etcd-write"])
    node.call("LeaseGrant", ID=7, TTL=10, token=token_of("ann"))
    with pytest.raises(Status, match="permission denied"):
        node.call(method, ID=7, token=token_of("bob"))
    node.call(method, ID=7, token=token_of("ann"))


def test_a_keepalive_stream_ends_when_its_user_may_no_longer_use_the_lease():
    node = secured_etcd(ann=["admin"])
    node.call("LeaseGrant", ID=7, TTL=10, token=token_of("root"))
    stream = node.open("LeaseKeepAlive", token=token_of("ann"))
    stream.write(ID=7)
    add_user(node, "ann", "etcd-read a", by="root")
    stream.write(ID=7)
    assert (len(stream.read()), stream.failure.text) == (1, "etcdserver: permission denied")


def test_leases_that_end_in_one_entry_see_its_earlier_writes():
    node, numbers = EtcdNode(shard_count=1), range(1, 41)
    for number in numbers:
        node.call("LeaseGrant", ID=number, TTL=10)
        node.call("Put", key=b"kept%02d" % number, value=b"v", lease=number)
    ops = []
    for number in numbers:
        attached = commands.put(PREFIX + b"new%d" % number, b"v", lease=lease_id(number))
        ops += [commands.put(PREFIX + b"kept%02d" % number, b"detached"), attached, EtcdRevoke(number)]
    node.router._apply(node.router.shard_of(PREFIX), commands.encode(None, ops))
    assert keys_of(node) == [b"kept%02d" % number for number in numbers]
