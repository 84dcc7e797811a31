"""Golden bytes of every op, with and without its options, and the result of applying it to a tablet.

If a golden line changes, entries in existing logs would be misread, or replicas of two releases would
diverge: keep reading the old form. KV_REWRITE_GOLDEN=1 rewrites the file.
"""

import msgspec
import pytest

from kvstore.store import MemoryEngines, commands, ops
from kvstore.store.counters.ops import StrictCharge
from kvstore.store.etcd import tree
from kvstore.store.etcd.ops import EtcdAdvance, EtcdCountingShrink, EtcdCountingTxn
from kvstore.store.key_index.ops import IndexKeys
from kvstore.store.kv.ops import ExpireUntil, LowerHistoryBound, PutOptions, RangeOptions
from kvstore.store.leases.ops import AttachCurrent, Grant, RevokeLiving
from kvstore.store.locks.ops import Free, Poll, Renew, Stamp, Wait
from kvstore.store.long_outages import LongOutage
from kvstore.store.majority_loss.ops import BeginRecovery, RevokeRevived, SkipGenerations
from kvstore.store.outages import Outage
from kvstore.store.queues import ops as queues
from kvstore.store.redis.ops import ExpireAndNotify, Write
from kvstore.store.restore import ops as backup_commands
from kvstore.store.standby import ops as standby
from kvstore.store.stream.ops import PinChanges
from kvstore.store.stream.timelines import BeginTimeline
from kvstore.store.switchover import ops as switchover
from kvstore.store.txn import ops as txn_commands
from tests.compat import op_samples
from tests.compat.op_samples import FACTS, MARK, OPS, ROWS, SECRET, STANDBY_OPS, golden
from tests.support.sim_files import SimFiles
from tests.support.tablets import Tablet

GOLDEN = op_samples.GOLDEN
HOLD = backup_commands.HoldRow(b"_kvstore/queues/h/{q}/%016x" % 1, b'["AAAA",1,3000,2500,true]', 2_000)
HOLD_OPS: dict[str, commands.Op] = {
    "holds-not-begun": backup_commands.RestoreHolds(b"holds", [HOLD]),
    "holds-begin": backup_commands.BeginRestore(b"holds", 3_000),
    "holds-restore": backup_commands.RestoreHolds(b"holds", [HOLD]),
    "holds-restore-again": backup_commands.RestoreHolds(b"holds", [HOLD]),
    "versions-restore": backup_commands.RestoreVersions(b"holds", [commands.put(b"k", b"v")], [(7, 3)]),
    "stand-in-grant": backup_commands.Restore(b"holds", [Grant(b"l", 1)]),
    "stand-in-start": backup_commands.StartPlaceholders([b"l", b"absent"]),
}
GROUPED_OPS: dict[str, commands.Op] = {
    "grouped-begin": standby.BeginStandby(b"id", "paris"),
    "grouped-stage": standby.Stage(
        b"id", MARK, [*enumerate([*ROWS, standby.KeyRow(b"b", b"", origin=(7, 3))])]
    ),
    "grouped-drain": standby.DrainGrouped(b"id", MARK, FACTS._replace(is_full=False)),
    "next-after-gap": standby.StageNext(b"id", standby.mark_of(7, 3), [], False),
    "next-stage": standby.StageNext(b"id", standby.mark_of(7, 2), [(0, ROWS[0])], True),
    "next-drain-after-gap": standby.DrainGrouped(b"id", standby.mark_of(7, 3), FACTS),
    "next-drop": standby.DrainGrouped(b"id", standby.mark_of(8, 0), None),
}
"""These each need a tablet without keys."""
EVENT_OPS: dict[str, commands.Op] = {
    "events-setting": commands.put(b"_redis/{db0}/e", b"1 xKE"),
    "events-keys": Write(1, 0, {}, {b"_redis/{db%d}/k123456name" % n: (b"\0v", 1) for n in (0, 1)}, []),
    "events-expire": ExpireAndNotify(1, 100),
}
COUNTED = [b"r/", txn_commands.COUNT, 0, [0, [[b"r/", b"r0"], [b"s", None]], 1]]
AT_LEAST = [b"r/n", txn_commands.NUMBER, 5, -5]
COMPARE_OPS: dict[str, commands.Op] = {
    "compare-number": txn_commands.Txn([AT_LEAST], [commands.put(b"r/n", b"text")], []),
    "compare-no-number": txn_commands.Txn([AT_LEAST], [], []),
    "compare-count": txn_commands.Txn([COUNTED], [], []),
    "compare-prepare": txn_commands.Prepare(
        b"t", 9_000, [(0, 9_000)], [COUNTED, AT_LEAST], [], [], None, False
    ),
    "compare-locked": commands.put(b"z", b""),
    "compare-abort": txn_commands.Decide(b"t", False, False),
}
JOBS = [queues.Append(b"q", b"next", 0, 1_800_000_000_000, nonce) for nonce in (b"a", b"b")]
QUEUE_OPS: dict[str, commands.Op] = {
    "jobs-put": queues.Append(b"q", b"now", 0, 1_800_000_000_000, b""),
    "jobs-put-delayed": queues.Append(b"q", b"later", 9_000, 1_800_000_000_000, b""),
    "jobs-take": queues.TakeInTurn(b"q", SECRET, 1_000, 1),
    "jobs-fail": queues.Fail(b"q", 1, SECRET, 0, False, "why"),
    "jobs-put-back": queues.ClearDead(b"q", 0, 9, True),
    "jobs-take-again": queues.TakeInTurn(b"q", SECRET, 1_000, 0),
    "jobs-prepare": txn_commands.Prepare(
        b"t", 9_000, [(0, 9_000)], [], [queues.Complete(b"q", 1, SECRET), *JOBS], [], None, False
    ),
    "jobs-take-pinned": queues.TakeInTurn(b"q", SECRET, 1_000, 0),
    "jobs-decide": txn_commands.Decide(b"t", True, True),
    "jobs-take-next": queues.TakeInTurn(b"q", SECRET, 1_000, 0),
    "jobs-complete": queues.Complete(b"q", 2, SECRET),
    "jobs-take-many": queues.TakeMany(b"q", SECRET, [1_000, 2_000], 3, True),
    "jobs-take-none": queues.TakeMany(b"q", SECRET, [], 0, False),
    "jobs-extend-span": queues.Extend(b"q", 3, SECRET),
    "jobs-undeliver": queues.Undeliver(b"q", 3, SECRET),
    "jobs-cancel": queues.Cancel(b"q", 3),
}
TIMELINE_OPS: dict[str, commands.Op] = {
    "timeline-begin": BeginTimeline(7),
    "timeline-again": BeginTimeline(8),
}
ADVANCE_OPS: dict[str, commands.Op] = {"etcd-advance": EtcdAdvance(500), "etcd-advanced": EtcdAdvance(500)}
SWITCHOVER_OPS: dict[str, commands.Op] = {
    "barrier-set": switchover.SetBarrier(7, "5f", "lyon", []),
    "barrier-put": commands.put(b"k", b"v"),
    "barrier-of-another": switchover.SetBarrier(8, "6f", "rome", [b"access"]),
    "barrier-lift": switchover.LiftBarrier(7, "5f"),
    "switchover-claim": standby.ClaimEpoch(b"id", "5f", "paris", "pid 1", 7),
    "switchover-cut": standby.Commit(7, 1, FACTS),
    "switchover-cancel": switchover.DecideSwitchover(7, False),
    "switchover-commit": switchover.DecideSwitchover(8, True),
}
EXCUSE_OPS: dict[str, commands.Op] = {
    "excuse-put": queues.Enqueue(b"q", b"v"),
    "excuse-take": queues.TakeMany(b"q", SECRET, [1_000], 1, False),
    "excuse": queues.Excuse(b"q", 1, SECRET, 5),
    "excuse-take-again": queues.TakeMany(b"q", SECRET, [1_000], 1, False),
    "excuse-holds-while-open": queues.ExcuseHolds(),
    "excuse-barrier": switchover.SetBarrier(7, "5f", "lyon", []),
    "excuse-holds": queues.ExcuseHolds(),
}
OUTAGE_OPS: dict[str, commands.Op] = {
    "outage": Outage(700),
    "outage-grant": Grant(b"l", 1_000),
    "outage-put": queues.Enqueue(b"q", b"v"),
    "outage-take": queues.TakeMany(b"q", SECRET, [1_000], 1, False),
    "poll-holds": Poll(b"_locks/l", b"a" * 16, 1, 9_000, 3_000, 20_000, b"v", 1, 0),
    "poll-waits": Poll(b"_locks/l", b"b" * 16, 2, 9_000, 3_000, 20_000, b"v", 1, 0),
    "poll-again": Poll(b"_locks/l", b"b" * 16, 3, 9_000, 3_000, 21_000, b"v", 1, 2),
    "lapse": queues.Lapse(b"q", 1, SECRET),
}
LONG_OUTAGE_OPS: dict[str, commands.Op] = {
    "long-outage-pin": PinChanges(b"reader", 0, 1_000),
    "long-outage": LongOutage(3_000),
    "long-outage-again": LongOutage(10),
}
GAP_OPS: dict[str, commands.Op] = {
    **{f"gap-put-{number}": queues.Enqueue(b"q", b"v") for number in (1, 2, 3)},
    "gap-cancel": queues.CancelAny(b"q", 2, True),
    "gap-take": queues.TakeMany(b"q", SECRET, [1_000, 1_000], 0, False),
    "gap-cancel-started": queues.CancelAny(b"q", 3, True),
    "gap-cancel-running": queues.CancelAny(b"q", 3, False),
}
WAIT_OPS: dict[str, commands.Op] = {
    "wait-holds": Wait(b"_locks/l", b"a" * 16, 1, 9_000, 3_000, 20_000, b"v", 1),
    "wait-waits": Wait(b"_locks/l", b"b" * 16, 2, 9_000, 8_000, 20_000, b"v", 1),
    "wait-outage": Outage(700),
    "wait-shorter": Wait(b"_locks/l", b"b" * 16, 2, 9_000, 3_000, 20_000, b"v", 1),
}
FREE_OPS: dict[str, commands.Op] = {
    "stamp-holder-enters": Wait(b"_locks/l", b"a" * 16, 1, 9_000, 3_000, 20_000, b"v", 1),
    "stamp-waiter-enters": Wait(b"_locks/l", b"b" * 16, 2, 9_000, 8_000, 20_000, b"v", 1),
    "stamp": Stamp(b"_locks/l", b"b" * 16),
    "free-stale": Free(b"_locks/l", 99),
    "free": Free(b"_locks/l", 1),
    "free-renewal": Renew(b"_locks/l", b"a" * 16),
}
HOLD_INDEX_OPS: dict[str, commands.Op] = {
    "indexed-outage": Outage(700),
    "indexed-put": queues.Enqueue(b"q", b"v"),
    "indexed-put-delayed": queues.Append(b"q", b"later", 9_000, 1_800_000_000_000, b""),
    "indexed-take": queues.TakeMany(b"q", SECRET, [1_000], 0, False),
    "indexed-begin": queues.IndexHolds(1),
    "indexed-end": queues.IndexHolds(1),
    "indexed-give-back": queues.GiveBack(b"q", 1, SECRET, 5_000, False),
    "indexed-purge": queues.Purge(b"q"),
    "renewing-begin": standby.BeginStandby(b"id", "paris"),
    "renewing-stage": standby.Stage(b"id", MARK, [(0, standby.KeyRow(HOLD.key, HOLD.value))]),
    "renewing-drain": standby.DrainGrouped(b"id", MARK, FACTS),
    "renewing-end": standby.EndRenewingHolds(b"id", 900, [(0, 9_000)]),
}
LOWERED_OPS: dict[str, commands.Op] = {
    "lowered-count": LowerHistoryBound(0),
    "lowered-put": commands.put(b"k", b"v"),
    "lowered-bound": LowerHistoryBound(9_000),
    "lowered-replace": commands.put(b"k", b"w"),
}
UNTIL_OPS: dict[str, commands.Op] = {
    "until-put": commands.put(b"k", b"v", ttl_ms=1),
    "until-spares": ExpireUntil(1, 100, 0),
    "until-expires": ExpireUntil(1, 100, 1 << 40),
}
STRICT_OPS: dict[str, commands.Op] = {
    "strict-charge": StrictCharge(1, 300, (op_samples.ANN,), strict=(b"p",)),
    "strict-no-room": StrictCharge(
        1, 300, tuple((group, b"bob", op_samples.BUCKET) for group in (b"o", b"p")), strict=(b"p",)
    ),
}
LEFTOVER_OPS: dict[str, commands.Op] = {
    "leftover-put": commands.put(b"_redis/{db0}/n", bytes(8)),
    "leftover-standby": standby.StandbyOverLeftovers(b"id", "paris"),
    "leftover-no-standby": standby.EndStandby(b"id", None, []),
    "leftover-claim": standby.ClaimOverLeftovers(b"next", "5f", "paris", "pid 1", 7),
    "leftover-no-claim": standby.EndStandby(b"next", None, []),
    "leftover-begin": backup_commands.BeginOverLeftovers(b"id", 900),
    "leftover-clear": backup_commands.ClearLeftovers(b"id"),
}
SKIP_OPS: dict[str, commands.Op] = {
    "generations-skip": SkipGenerations(900),
    "generations-skip-fewer": SkipGenerations(5),
    "generations-grant": Grant(b"l", 1_000),
    "revived-while-open": RevokeRevived(b"id", [(b"l", 901)]),
    "revived-recovery": BeginRecovery(b"id"),
    "revived-revoke": RevokeRevived(b"id", [(b"l", 900), (b"l", 901)]),
}
QUICK_LEASE_OPS: dict[str, commands.Op] = {
    "quick-attach-absent": AttachCurrent(b"l", 3),
    "quick-grant": Grant(b"l", 1_000),
    "quick-attach": AttachCurrent(b"l", 3),
    "quick-revoke": RevokeLiving(b"l", 1),
    "quick-revoke-again": RevokeLiving(b"l", 1),
}
COUNT = tree.Range(b"a", b"z", limit=1)
INDEX_OPS: dict[str, commands.Op] = {
    "index-absent": EtcdCountingTxn(tree.Txn([], [*(tree.Put(b"k%d" % n) for n in range(40)), COUNT], [])),
    "index-begin": IndexKeys(2),
    "index-end": IndexKeys(100),
    "index-count": EtcdCountingShrink(tree.Txn([], [tree.Delete(b"k7"), COUNT], [])),
}


def current() -> dict[str, str]:
    """For each op: the encoded command, its result, and the state hash after it was applied."""
    samples = (
        OPS,
        STANDBY_OPS,
        HOLD_OPS,
        EVENT_OPS,
        op_samples.STAGING_OPS,
        op_samples.VALUE_OPS,
        TIMELINE_OPS,
        GROUPED_OPS,
        QUEUE_OPS,
        EXCUSE_OPS,
        SWITCHOVER_OPS,
        ADVANCE_OPS,
        INDEX_OPS,
        HOLD_INDEX_OPS,
        STRICT_OPS,
        LEFTOVER_OPS,
        OUTAGE_OPS,
        WAIT_OPS,
        LOWERED_OPS,
        UNTIL_OPS,
        LONG_OUTAGE_OPS,
        GAP_OPS,
        FREE_OPS,
        COMPARE_OPS,
        SKIP_OPS,
        QUICK_LEASE_OPS,
    )
    return {name: line for sample in samples for name, line in applied(sample).items()}


def applied(sample: dict[str, commands.Op]) -> dict[str, str]:
    tablet = Tablet(MemoryEngines(SimFiles()), "tablet")
    tablet.clock_ms = 5_000
    lines = {}
    for name, op in sample.items():
        command = commands.encode(None, [op])
        [result] = tablet.apply(command)[0].results
        answer = msgspec.msgpack.encode(result).hex()
        lines[name] = f"{command.hex()}:{answer}:{tablet.machine.state_hash:08x}"
        tablet.clock_ms += 10
    return lines


def test_ops_are_packed_answered_and_stored_as_the_golden_bytes() -> None:
    assert current() == golden()


def test_the_sample_holds_every_op() -> None:
    packed = (bytes.fromhex(line.partition(":")[0]) for line in golden().values())
    used = {part for command in packed for part in commands.parts_used(command)}
    assert used >= {
        *ops.OPS,
        txn_commands.GET,
        *PutOptions.__annotations__,
        *RangeOptions.__annotations__,
    }


@pytest.mark.parametrize("name", OPS | STANDBY_OPS | HOLD_OPS | GROUPED_OPS | EVENT_OPS | QUEUE_OPS)
def test_golden_ops_pass_the_check(name: str) -> None:
    commands.check(bytes.fromhex(golden()[name].partition(":")[0]))
