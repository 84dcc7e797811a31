"""One sample of every op, and the golden bytes of each."""

from pathlib import Path

from kvstore.rules.limits.limit import Algorithm, Limit
from kvstore.store import StoreLimits, commands
from kvstore.store.counters import ops as counter_commands
from kvstore.store.etcd import tree
from kvstore.store.etcd.ops import (
    EtcdCompact,
    EtcdLargeShrink,
    EtcdLargeTxn,
    EtcdOpen,
    EtcdRenew,
    EtcdRenewGeneration,
    EtcdRevoke,
    EtcdRevokeGeneration,
    EtcdShrink,
    EtcdTxn,
)
from kvstore.store.etcd.restore import EtcdRestore, EtcdRow
from kvstore.store.kv.ops import (
    BoundHistory,
    CompactHistory,
    DeleteRange,
    ExpiringIncr,
    SeparateValues,
    Touch,
)
from kvstore.store.leases import ops as lease_commands
from kvstore.store.locks import ops as lock_commands
from kvstore.store.majority_loss import ops as recovery_commands
from kvstore.store.queues import ops as queue_ops
from kvstore.store.quotas.ops import Refuse
from kvstore.store.redis.ops import (
    CommitStaged,
    DropStaged,
    ShrinkAndTouch,
    StageAnswer,
    StageWrites,
    Write,
    WriteAndTouch,
    WriteShrink,
)
from kvstore.store.redis.restore import RedisRestore, RedisRow
from kvstore.store.restore import ops as backup_commands
from kvstore.store.splits.ops import Seal
from kvstore.store.standby import ops as standby
from kvstore.store.stream.ops import PinChanges
from kvstore.store.txn import ops as txn_commands
from tests.support.tablets import VOTERS

GOLDEN = Path(__file__).with_name("op_bytes.txt")
CLAIM, OTHER = b"c" * 16, b"d" * 16
SECRET, ITEM_ID = b"s" * 12, 3015
LIMIT = 6_000
ELSEWHERE = {"lease": b"far", "lease_generation": 9, "lease_until_ms": LIMIT}
ANN = (b"p", b"user:ann", Limit(Algorithm.SLIDING_LOG, 4, 60_000, 0, 7).packed)
BUCKET = Limit(Algorithm.TOKEN_BUCKET, 100, 60_000, 100, 7).packed
COMPARES = [
    [b"p", 0, 4, 0],
    [b"absent", 1, 0, 0],
    [b"p", 2, 1, 0],
    [b"p", 3, 0, b"2"],
    [b"absent", 4, 0, None],
]
THEN = [
    commands.put(b"t", b"1"),
    commands.put(b"u", b"2", content_type="a/b", prev=True, ttl_ms=9_000, lease=b"near"),
    [commands.PUT, b"v", b"3", {"prev": True, **ELSEWHERE}],
    [txn_commands.GET, b"p"],
    commands.incr(b"m", 2, -5, 5),
    commands.delete(b"w"),
    commands.delete(b"x", prev=True),
]
PARTS = (COMPARES, THEN, [commands.delete(b"t")])
WHOSE = [b"\x01\x02", 7, 5, 999, b"hash", b"ann"]
HASH = b"_redis/{db1}/k123456h"
OPS = {
    "limits": commands.set_limits(StoreLimits(history_revisions=500)),
    "grant": lease_commands.Grant(b"near", 2_000),
    "grant-short": lease_commands.Grant(b"gone", 100),
    "put": commands.put(b"p", b"1"),
    "put-again": commands.put(b"p", b"2"),
    "put-conditions": commands.put(b"p", b"3", if_revision=0, if_absent=True, if_present=True),
    "put-attributes": commands.put(b"q", b"4", content_type="a/b", prev=True, ttl_ms=500, lease=b"near"),
    "put-lease-elsewhere": [commands.PUT, b"r", b"5", ELSEWHERE],
    "put-empty-options": [commands.PUT, b"s", b"6", {}],
    "put-no-options": [commands.PUT, b"s", b"7", None],
    "delete": commands.delete(b"p0"),
    "delete-options": commands.delete(b"q", if_revision=1, if_present=True, prev=True),
    "delete-no-options": [commands.DELETE, b"s", None],
    "incr": commands.incr(b"n"),
    "incr-bounds": commands.incr(b"n", -(1 << 63), -9, 1 << 40),
    "delete-range": commands.delete_range(b"x", None),
    "delete-range-limit": commands.delete_range(b"a", b"b", limit=3),
    "expire": commands.expire(1, 100),
    "expire-other-term": commands.expire(3, 100),
    "renew": lease_commands.Renew([b"near", b"none"]),
    "attach": lease_commands.Attach(b"near", 1, 7),
    "revoke": lease_commands.Revoke(b"gone", 2),
    "revoke-unknown": lease_commands.Revoke(b"none", 0),
    "ended": lease_commands.Ended([[b"late", 8, 2], [b"far", 4, 1]], 100),
    "shard-done": lease_commands.ShardDone([[1, 7], [2, 3]]),
    "txn": txn_commands.Txn(*PARTS),
    "txn-else": txn_commands.Txn(*([[b"p", 0, 2, 0]], [], [[txn_commands.GET, b"p"]])),
    "prepare": txn_commands.Prepare(b"held", LIMIT, [[0, LIMIT], [3, 7_000]], *PARTS, WHOSE, waits=True),
    "prepare-anonymous": txn_commands.Prepare(
        b"next", LIMIT, [[0, LIMIT]], [], [commands.put(b"z", b"")], [], identity=None, waits=False
    ),
    "ask": txn_commands.Ask(b"held", LIMIT, force=False),
    "ask-force": txn_commands.Ask(b"never", LIMIT, force=True),
    "decide-no": txn_commands.Decide(b"next", commit=False, branch=False),
    "decide": txn_commands.Decide(b"held", commit=True, branch=True),
    "finish": txn_commands.Finish([b"held", b"none"]),
    "enter": lock_commands.Enter(
        b"_locks/a", CLAIM, 1, ttl_ms=1_000, wait_ms=0, not_after_ms=LIMIT, value=b"x"
    ),
    "enter-waits": lock_commands.Enter(
        b"_locks/a", OTHER, 2, ttl_ms=1_000, wait_ms=500, not_after_ms=LIMIT, value=b""
    ),
    "renew-lock": lock_commands.Renew(b"_locks/a", CLAIM),
    "give-up": lock_commands.give_up(b"_locks/a", OTHER, 2, not_after_ms=LIMIT, keeps_lock=True),
    "release": lock_commands.release(b"_locks/a", CLAIM),
    "charge": counter_commands.Charge(2, 1 << 20, (ANN, (b"q", b"user:ann", BUCKET)), 5, is_kept=True),
    "charge-refused": counter_commands.Charge(3, 1 << 20, (ANN,)),
    "give-back": counter_commands.GiveBack(1, 5_340, (ANN,)),
    "take": counter_commands.Take(9, 0.5, 1 << 20, (b"q", b"user:bob", BUCKET)),
    "reset": counter_commands.Reset(b"p", b"user:ann"),
    "pause": txn_commands.Pause(b"backup", 1_000),
    "pause-end": txn_commands.Pause(b"backup", 0),
    "restore-not-begun": backup_commands.Restore(b"id", [commands.put(b"p", b"")]),
    "restore-refused": backup_commands.BeginRestore(b"id", 900),
    "restore-end": backup_commands.EndRestore(b"id", True),
    "recovery": recovery_commands.BeginRecovery(b"n1/1001"),
    "recovery-settle": recovery_commands.Settle(b"n1/1001", [[txn_commands.ASK, b"t", LIMIT, True]]),
    "recovery-end": recovery_commands.EndRecovery(b"n1/1001", 900),
    "grant-to": lease_commands.GrantTo(b"anns", 2_000, b"ann"),
    "own": lease_commands.Own([b"near", b"anns", b"none"], b"bob"),
    "pin": backup_commands.PinHistory(None, 120_000),
    "pin-compacted": backup_commands.PinHistory(1, 120_000),
    "seal-pinned": Seal(VOTERS.voters),
    "delete-range-in-child": DeleteRange(b"x", None, {"shard": 5}),
    "etcd-open": EtcdOpen(1_000, 60_000),
    "etcd-grant": lease_commands.Grant(b"{etcd}fffffffffffffffe", 2_000),
    "etcd-put": EtcdTxn(tree.Put(b"a", b"1", -2)),
    "etcd-txn": EtcdTxn(
        tree.Txn(
            [tree.Compare(b"a", b"b", tree.VALUE, tree.EQUAL, b"1")],
            [
                tree.Put(b"a", prev_kv=True, ignore_value=True, ignore_lease=True),
                tree.Txn([tree.Compare(b"b", b"", tree.MOD, tree.GREATER, 0)], [], [tree.Put(b"b", b"2")]),
                tree.Range(
                    b"a", b"\0", 1, 0, tree.DESCENDING, tree.BY_CREATE, True, False, 1, 9_000, 1, 9_000
                ),
                tree.Range(b"a", revision=900),
            ],
            [],
        )
    ),
    "etcd-absent": EtcdTxn(tree.Put(b"c", ignore_value=True)),
    "etcd-twice": EtcdTxn(tree.Txn([], [tree.Put(b"c"), tree.Delete(b"c")], [])),
    "etcd-shrink": EtcdShrink(tree.Delete(b"a", b"c", True)),
    "etcd-compact": EtcdCompact(902),
    "etcd-compacted": EtcdCompact(902),
    "etcd-future": EtcdCompact(9_000),
    "etcd-leased": EtcdTxn(tree.Txn([], [tree.Put(b"a", b"1", -2), tree.Put(b"b", b"2", -2)], [])),
    "etcd-renew": EtcdRenew(-2),
    "etcd-revoke": EtcdRevoke(-2),
    "etcd-renew-ended": EtcdRenew(-2),
    "etcd-revoke-ended": EtcdRevoke(-2),
    "etcd-restore-not-begun": EtcdRestore(b"id", [EtcdRow(b"_etcd/{etcd}/a", b"1", None, 5, 4, 2)]),
    "etcd-empty": DeleteRange(b"", None),
    "etcd-restore-begin": backup_commands.BeginRestore(b"etcd", 2_000),
    "etcd-restore-lease": backup_commands.Restore(
        b"etcd", [lease_commands.Grant(b"{etcd}0000000000000007", 2_000)]
    ),
    "etcd-restore": EtcdRestore(
        b"etcd", [EtcdRow(b"_etcd/{etcd}/a", b"1", b"{etcd}0000000000000007", 5, 4, 2)]
    ),
    "etcd-restore-future": EtcdRestore(b"etcd", [EtcdRow(b"_etcd/{etcd}/b", b"", None, 2_001, 4, 2)]),
    "etcd-restore-end": backup_commands.EndRestore(b"etcd", True),
    "redis-restore-not-begun": RedisRestore(b"redis", [RedisRow(b"_redis/{db0}/n", b"1", None)]),
    "redis-empty": DeleteRange(b"", None),
    "redis-restore-begin": backup_commands.BeginRestore(b"redis", 3_000),
    "redis-restore": RedisRestore(b"redis", [RedisRow(b"_redis/{db0}/k123456a", b"\0v", 60_000)]),
    "redis-restore-end": backup_commands.EndRestore(b"redis", True),
    "redis-typed-key": commands.put(b"typed", b"1", content_type="a/b"),
    "redis-write": Write(
        1,
        0,
        {b"absent": 0},
        {HASH: (b"\x01collect1", 1), b"typed": (b"2", None), b"_redis/{db1}/k123456gone": None},
        [(commands.RequestIdentity(b"s", 7, 0, 7, None, None, b"port"), b"replies")],
        [b"typed"],
    ),
    "redis-write-void": Write(1, 0, {b"typed": 0}, {b"typed": None}, []),
    "redis-shrink": WriteShrink(1, 0, {}, {b"typed": None}, []),
    "redis-collection-expires": commands.expire(1, 100),
    "grant-for-generations": lease_commands.GrantTo(b"{etcd}0000000000000009", 20, b"ann"),
    "renew-generations": lease_commands.RenewGenerations(
        [(b"{etcd}0000000000000009", each) for each in (1, 6)]
    ),
    "etcd-renew-other-generation": EtcdRenewGeneration(9, 1),
    "etcd-renew-generation": EtcdRenewGeneration(9, 6),
    "etcd-revoke-other-generation": EtcdRevokeGeneration(9, 1),
    "etcd-revoke-generation": EtcdRevokeGeneration(9, 6),
    "etcd-large-txn": EtcdLargeTxn(tree.Txn([], [tree.Put(b"x", b"1"), tree.Put(b"y", b"2")], [])),
    "etcd-large-shrink": EtcdLargeShrink(tree.Delete(b"x", b"z")),
    "pin-named": backup_commands.PinNamed(b"backup", None, 120_000),
    "compact-pinned": CompactHistory(9_000),
    "pin-released": backup_commands.PinNamed(b"backup", None, 0),
    "compact-ended": CompactHistory(0),
    "incr-ttl": ExpiringIncr(b"hits", 2, None, 9, 60_000),
    "txn-incr-ttl": txn_commands.Txn([], [ExpiringIncr(b"hits", 2, None, None, 1_000)], []),
    "touch": Touch(b"hits", 90_000),
    "touch-no-ttl": Touch(b"hits", None),
    "touch-absent": Touch(b"absent", 1_000),
    "semaphore": lock_commands.EnterSemaphore(b"_locks/s", CLAIM, 1, 1_000, 0, 20_000, b"x", 2),
    "semaphore-other-permits": lock_commands.Enter(b"_locks/s", OTHER, 2, 1_000, 0, 20_000, b""),
    "semaphore-second": lock_commands.EnterSemaphore(b"_locks/s", OTHER, 3, 1_000, 0, 20_001, b"y", 2),
    "semaphore-release": lock_commands.release(b"_locks/s", CLAIM),
    "pin-follower": PinChanges(b"offsite", 3000, 300_000),
    "pin-followers-released": PinChanges(b"", 0, 0),
    "refuse": Refuse("logs", "bytes", 1_000, 990, 50),
    **{f"queue-put-{number}": queue_ops.Enqueue(b"{q}", b"%d" % number) for number in (1, 2)},
    "queue-take": queue_ops.Take(b"{q}", SECRET, 1_000),
    "queue-extend": queue_ops.Extend(b"{q}", ITEM_ID, SECRET),
    "queue-give-back": queue_ops.GiveBack(b"{q}", ITEM_ID, SECRET, 5, False),
    "queue-lost": queue_ops.Acknowledge(b"{q}", ITEM_ID, SECRET),
    "queue-take-again": queue_ops.Take(b"{q}", SECRET, 1_000),
    "queue-acknowledge": queue_ops.Acknowledge(b"{q}", ITEM_ID, SECRET),
    "queue-purge": queue_ops.Purge(b"{q}"),
    "queue-take-empty": queue_ops.Take(b"{q}", SECRET, 1_000),
}
FACTS, MARK = (
    standby.CutFacts(1_800_000_000_000, 70, 9_000, True, 1, 1_800_000_000_020),
    standby.mark_of(7, 1),
)
ROWS = [
    standby.LeaseRow(b"l", 5_000, b"ann"),
    # As release 0.4 packs a `KeyRow`.
    [0, b"a", b"1", "a/b", b"l", 2_000, None],
    [0, b"_etcd/{etcd}/a", b"2", None, None, None, [5, 4, 2]],
    [0, b"gone", None, None, None, None, None],
]
STANDBY_OPS: dict[str, commands.Op] = {
    "standby-begin": standby.BeginStandby(b"id", "paris"),
    "standby-claim": standby.ClaimEpoch(b"other", "5f", "paris", "pid 1", 7),
    "standby-drop": standby.Drain(b"id", standby.mark_of(7, 0), None),
    "standby-stage": standby.Stage(b"id", MARK, list(enumerate(ROWS))),
    "standby-commit": standby.Commit(7, 1, FACTS, {b"access": b"{}"}, b"position"),
    "standby-drain": standby.Drain(b"id", MARK, FACTS),
    "standby-refuses": commands.put(b"a", b"2"),
    "standby-promote": standby.Promote(),
    "standby-adopt": standby.Adopt(b"id", [(b"l", 3), (b"ended", 0)]),
    "standby-end": standby.EndStandby(b"id", 1 << 40, [(0, 7_000)]),
}
REQUEST = commands.RequestIdentity(b"session", 7)
STAGING_OPS: dict[str, commands.Op] = {
    "staging-begin": StageWrites(1, 0, {}, {b"dropped": None}, []),
    "staging-gap": StageWrites(1, 2, {}, {}, []),
    "staging-drop": DropStaged(1),
    "staging-first": StageWrites(1, 0, {b"a": 0}, {b"a": (b"1", 9_000)}, []),
    "staging-second": StageWrites(1, 1, {}, {b"b": (b"2", None), b"c": None}, []),
    "staging-answer": StageAnswer(1, 2, REQUEST, 0, b"piece"),
    "staging-commit": CommitStaged(1, 3, [(REQUEST, b"\x92\x04\x01")], []),
}
VALUE_OPS: dict[str, commands.Op] = {
    "values-put": commands.put(b"k", bytes(4097)),
    "values-separate": SeparateValues(),
    "values-bound": BoundHistory(9_000),
    "values-touch": Touch(b"k", 500),
    "values-expire": WriteAndTouch(1, 2, {b"k": 2}, {b"k": (b"", 9_000)}, [], [], [b"k"]),
    "values-persist": ShrinkAndTouch(1, 3, {b"k": 3}, {b"k": (b"", None)}, [], [], [b"k"]),
    "values-replace": commands.put(b"k", b"v"),
}


def golden() -> dict[str, str]:
    return dict(line.split() for line in GOLDEN.read_text().splitlines())
