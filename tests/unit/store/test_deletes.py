"""The estimate of what an op copies into the history by deleting."""

from unittest.mock import patch

from kvstore.store import commands, deletes
from kvstore.store.etcd import space, tree
from kvstore.store.etcd.ops import EtcdRevoke, EtcdShrink, EtcdTxn
from kvstore.store.leases.apply import REVOKED
from kvstore.store.leases.ops import Ended, Grant
from kvstore.store.ops import OPS, Op, Runs, unpack
from kvstore.store.queues.ops import Acknowledge, Enqueue, Purge, Take
from kvstore.store.redis.ops import WriteShrink
from kvstore.store.standby import ops as standby
from kvstore.store.txn.ops import Txn
from tests.compat.op_samples import SECRET
from tests.support.tablets import Tablet, packed

VALUE = bytes(400_000)
NEVER_HELD = """
BoundHistory ClaimOverLeftovers EndStandby EndRenewingHolds Excuse ExcuseHolds Lapse LongOutage Outage
Adopt Ask BeginRecovery BeginTimeline ClaimEpoch Commit CompactHistory Decide EndRecovery EndRestore
EtcdCompact EtcdOpen EtcdRenew EtcdRenewGeneration Extend Finish GiveBack Leave Own Pause PinChanges
DropStaged PinHistory PinNamed Promote Renew RenewGenerations Reset Revoke Settle ShardDone StartPlaceholders
Take Fail TakeInTurn TakeMany Undeliver LowerHistoryBound SetBarrier LiftBarrier DecideSwitchover
Free Stamp RevokeLiving RevokeRevived SkipGenerations
"""


def assert_deletes(tablet: Tablet, op: Op, count: int) -> None:
    """Both the estimate and the op itself must come to this many values."""

    def stored_count() -> int:
        return sum(len(head) for _, head in tablet.machine.engine.scan(b"h", b"i")) // len(VALUE)

    assert deletes.may_delete(packed(op))
    estimate = sum(deletes.copied_bytes(tablet.machine, unpack(*packed(op)), tablet.clock_ms))
    before = stored_count()
    tablet.run(op)
    assert (estimate // len(VALUE), before - stored_count()) == (count, count)


def test_every_op_that_a_full_disk_accepts_is_estimated_or_deletes_no_value() -> None:
    """The deletes of a decision were counted when its transaction prepared."""
    accepted = (op.shape for op in OPS.values() if Runs.ON_FULL_DISK in op.shape.SPEC.runs)
    assert {each.__name__ for each in accepted if not issubclass(each, deletes.DELETING)} == {
        *NEVER_HELD.split()
    }


def test_deletes_of_named_keys_and_ranges_are_estimated(tablet: Tablet) -> None:
    for number in range(9):
        tablet.put(b"%d" % number, VALUE)
    assert_deletes(tablet, commands.delete(b"0"), 1)
    assert_deletes(tablet, Txn([], [commands.delete(b"0"), commands.delete(b"1")], []), 1)
    assert_deletes(tablet, WriteShrink(tablet.term, 0, {}, {b"2": None}, []), 1)
    assert_deletes(tablet, commands.delete_range(b"", None, limit=2), 2)
    assert_deletes(tablet, commands.delete_range(b"", None), 4)


def test_expiry_leases_and_etcd_are_estimated(tablet: Tablet) -> None:
    for lease in (1, 2, 3, 4):
        tablet.run(Grant(space.lease_id(lease), 1000 * lease))
        tablet.run(*(EtcdTxn(tree.Put(b"%d/%d" % (lease, number), VALUE, lease)) for number in range(2)))
    tablet.put(b"k", VALUE, ttl_ms=500)
    tablet.clock_ms += 1000
    assert_deletes(tablet, commands.expire(tablet.term, 100), 3)
    assert_deletes(tablet, EtcdRevoke(2), 2)
    assert_deletes(tablet, Ended([(space.lease_id(3), 3, REVOKED)], 1), 1)
    assert_deletes(tablet, EtcdShrink(tree.Txn([], [tree.Delete(b"3", b"5")], [])), 3)


def test_deletes_in_queues_are_estimated(tablet: Tablet) -> None:
    (_, first_id), *_ = tablet.run(*[Enqueue(b"q", VALUE)] * 3, Take(b"q", SECRET, 1000))
    assert_deletes(tablet, Acknowledge(b"q", first_id, SECRET), 1)
    assert_deletes(tablet, Purge(b"q"), 2)


def test_the_drain_of_a_standby_is_estimated(tablet: Tablet) -> None:
    facts, marks = standby.CutFacts(1, 1, 1), [standby.mark_of(1, batch) for batch in range(3)]
    rows = [(number, standby.KeyRow(b"%d" % number, VALUE)) for number in range(4)]
    tablet.run(standby.BeginStandby(b"id", "paris"), standby.Stage(b"id", marks[0], rows))
    tablet.run(standby.Drain(b"id", marks[0], facts))
    tablet.run(standby.Stage(b"id", marks[1], [(0, standby.KeyRow(b"0")), (1, standby.KeyRow(b"1"))]))
    with patch("kvstore.store.standby.apply.BYTES_MAX", len(VALUE)):
        assert_deletes(tablet, standby.DrainGrouped(b"id", marks[1], facts), 1)
    assert_deletes(tablet, standby.Drain(b"id", marks[1], facts), 1)
    assert_deletes(tablet, standby.Drain(b"id", marks[2], facts._replace(is_full=True)), 2)
