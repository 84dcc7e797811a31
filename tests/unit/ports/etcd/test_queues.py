"""etcd's Lock and Election services. `tests/integration/test_etcd_queues.py` compares them with etcd's."""

from unittest.mock import Mock, patch

import pytest

from kvstore.base.runtime.promises import Promise
from kvstore.ports.etcd.api.messages import pb
from kvstore.ports.etcd.api.status import Status
from kvstore.ports.etcd.service.queue_reads import QueueReads
from kvstore.store.etcd import evaluation, pages
from tests.support.etcd_calls import EtcdNode, LocalCall, secured_etcd
from tests.support.users import add_user, token_of


@pytest.fixture
def node():
    return with_leases()


def with_leases():
    node = EtcdNode(shard_count=1)
    for number in (1, 2, 3, 26):
        node.call("LeaseGrant", ID=number, TTL=60)
    return node


def queue_of(node):
    return [kv.key for kv in node.call("Range", key=b"l/", range_end=b"l0").kvs]


def test_a_lock_goes_to_its_waiters_in_order_however_long_they_wait_and_across_a_split(node):
    held = node.call("Lock", name=b"l", lease=26)
    assert held.key == b"l/1a"
    second, third = (node.open("Lock", name=b"l", lease=lease) for lease in (3, 2))
    node.runtime.run(12)
    node.router.split(2)
    node.call("Put", key=held.key, lease=26)
    assert not second.is_ended
    node.router.deadlines.clear()
    node.call("Unlock", key=held.key)
    assert (second.result().key, third.is_ended) == (b"l/3", False)
    assert min(node.router.deadlines) > node.runtime.now()
    node.call("LeaseRevoke", ID=3)
    assert third.result().key == b"l/2"
    assert not node.watches.open_count


def test_a_waiter_that_hangs_up_leaves_the_queue_and_the_next_goes_on_waiting(node):
    node.call("Lock", name=b"l", lease=1)
    second, third = (node.open("Lock", name=b"l", lease=lease) for lease in (2, 3))
    second.cancel()
    assert (queue_of(node), third.is_ended) == ([b"l/1", b"l/3"], False)


def test_the_late_withdrawal_of_a_call_does_not_take_the_lock_from_its_retry(node):
    node.call("Lock", name=b"l", lease=1)
    first = node.open("Lock", name=b"l", lease=2)
    late = node.router.held = []
    first.cancel()
    node.router.held = None
    retry = node.open("Lock", name=b"l", lease=2)
    node.call("Unlock", key=b"l/1")
    assert retry.result().key == b"l/2"
    assert late
    for deliver in late:
        deliver()
    assert queue_of(node) == [b"l/2"]


def test_the_late_withdrawal_of_a_repeated_call_does_not_take_the_lock_from_the_call_before(node):
    node.call("Lock", name=b"l", lease=1)
    first, repeated, other = (node.open("Lock", name=b"l", lease=lease) for lease in (2, 2, 3))
    late = node.router.held = []
    repeated.cancel()
    node.router.held = None
    node.call("Unlock", key=b"l/1")
    assert first.result().key == b"l/2"
    assert late
    for deliver in late:
        deliver()
    assert (queue_of(node), other.is_ended) == ([b"l/2", b"l/3"], False)


def test_a_waiter_that_hangs_up_twice_leaves_the_queue(node):
    node.call("Lock", name=b"l", lease=1)
    for call in [node.open("Lock", name=b"l", lease=2) for _ in range(2)]:
        call.cancel()
    assert queue_of(node) == [b"l/1"]


@pytest.mark.parametrize(
    ("method", "text"), [("Lock", "mutex: session is expired"), ("Campaign", "election: not leader")]
)
def test_a_waiter_whose_lease_has_ended_does_not_win(node, method, text):
    node.call(method, name=b"l", lease=1)
    waiter = node.open(method, name=b"l", lease=2)
    for number in (2, 1):
        node.call("LeaseRevoke", ID=number)
    assert waiter.failure.text == text


def test_a_contender_without_a_lease_gets_one(node):
    number = int(node.call("Lock", name=b"l").key[2:], 16)
    assert node.call("LeaseTimeToLive", ID=number).grantedTTL == 60


def test_an_observer_sees_every_leader_and_value_also_if_it_reads_slowly(node):
    observer = node.open("Observe", name=b"l")
    first = node.call("Campaign", name=b"l", lease=1, value=b"a").leader
    second = node.open("Campaign", name=b"l", lease=2, value=b"d")
    observer.is_backed_up = True
    for value in (b"b", b"c"):
        node.call("Proclaim", leader=first, value=value)
    assert [each.kv.value for each in observer.read()] == [b"a", b"b"]
    node.call("Resign", leader=first)
    observer.drain()
    assert [each.kv.value for each in observer.read()] == [b"c", b"d"]
    with pytest.raises(Status, match="election: not leader"):
        node.call("Proclaim", leader=first, value=b"late")
    assert node.call("Leader", name=b"l").kv.key == second.result().leader.key
    observer.cancel()
    assert not node.watches.open_count


def test_a_waiter_and_an_observer_end_when_their_grant_goes():
    node = secured_etcd(ann=["etcd-read l/", "etcd-write l/"])
    node.call("Lock", name=b"l", token=token_of("root"))
    calls = [node.open(method, name=b"l", token=token_of("ann")) for method in ("Lock", "Observe")]
    add_user(node, "ann", "etcd-read other", by="root")
    assert [each.failure.code for each in calls] == [7, 7]
    assert node.call("Range", key=b"l/", range_end=b"l0", token=token_of("root")).count == 1


@pytest.mark.slow
def test_a_crowd_that_comes_and_leaves_at_once_reads_each_key_a_few_times(node, monkeypatch):
    leases = range(100, 200)
    for number in leases:
        node.call("LeaseGrant", ID=number, TTL=60)
    node.call("Lock", name=b"l", lease=1)
    row_of = Mock(wraps=evaluation.row_of)
    for module in (evaluation, pages):
        monkeypatch.setattr(module, "row_of", row_of)
    calls = [LocalCall(node.port, "Lock", pb.LockRequest(name=b"l", lease=number)) for number in leases]
    node.runtime.turn()
    for call in calls[:-1:2] + calls[1:-1:2]:
        call.cancel()
    node.call("Unlock", key=b"l/1")
    assert queue_of(node) == [calls[-1].result().key]
    assert row_of.call_count < 10 * len(leases)
    assert not node.watches.open_count


def test_a_waiter_does_not_share_a_read_that_began_before_it_came():
    node, read, answers = with_leases(), QueueReads._read, Promise()

    async def slow(*arguments):
        found = await read(*arguments)
        await answers
        return found

    node.call("Lock", name=b"l", lease=1)
    with patch.object(QueueReads, "_read", slow):
        second, third = (node.open("Lock", name=b"l", lease=lease) for lease in (2, 3))
        answers.resolve(None)
        node.runtime.run(1)
    assert not third.is_ended, "the waiter did not find itself in the queue"
    node.call("Unlock", key=b"l/1")
    node.call("Unlock", key=second.result().key)
    assert third.result().key == b"l/3"
