"""Queries travel as the lists that released nodes send, and the answers of those nodes are understood."""

import msgpack
import msgspec
import pytest

from kvstore.store import commands
from kvstore.store.counters.queries import Counters
from kvstore.store.engine.memory import MemoryEngines
from kvstore.store.etcd import tree
from kvstore.store.etcd.queries import EtcdGrowth, EtcdPage, EtcdRead, EtcdState, State
from kvstore.store.journal import Place
from kvstore.store.kv.queries import (
    ChangePage,
    Changes,
    Clock,
    CountKeys,
    Deletion,
    EarlierDeletion,
    Get,
    GetNewest,
    Gets,
    Info,
    RangeCommits,
    Revision,
    Scan,
    ScanPage,
    Wait,
    WantedChanges,
)
from kvstore.store.leases.ops import Grant
from kvstore.store.leases.queries import (
    EndedLeases,
    FindLease,
    FindLeases,
    KeysOutside,
    LeaseKeys,
    LeaseList,
    LeaseOwners,
    LeaseShards,
    LeaseTimes,
    LeaseUses,
)
from kvstore.store.locks.queries import (
    FindClaim,
    FindQueue,
    LastHold,
    Member,
    QueueAnswer,
)
from kvstore.store.majority_loss.queries import Generations, Txns, Written
from kvstore.store.ops import type_argument
from kvstore.store.queries import QUERIES, decode, packed_answer
from kvstore.store.queues.queries import (
    CountEnded,
    CountExtended,
    DeadLetters,
    Decided,
    FirstEnd,
    Front,
    HeldItems,
    Peek,
    WaitingItems,
)
from kvstore.store.quotas.queries import QuotaUse, RedisPosition, RedisSizes, Sizes
from kvstore.store.redis.queries import AnswerPiece, CountRedisKeys, KeyPage
from kvstore.store.request_identity import RequestIdentity
from kvstore.store.restore.queries import FindRestore, HasVisibleKeys
from kvstore.store.standby.queries import FindStandby, UsedLeases
from kvstore.store.stream.queries import ChangedLeases, Commits, CommitsAfter, HistoryWritten, LeasesAt
from kvstore.store.stream.rows import ChangedRows, VersionedRows
from kvstore.store.stream.timelines import FindTimeline
from kvstore.store.switchover.ops import FindSwitchover
from kvstore.store.txn.queries import Overtaken, ReadKeys
from tests.support.packed_queries import ask_packed, encoded_answer
from tests.support.sim_files import SimFiles
from tests.support.tablets import Tablet

IDENTITY = RequestIdentity(b"session", 7)
RANGE = tree.packed(tree.Range(b"a", b"z"))
CUT = {"ahead": [1], "keys": [b"k"], "marks": True, "waits_until": None}
SENT = [
    (Get(b"k"), ("get", b"k", None)),
    (Get(b"k", 1), ("get", b"k", 1)),
    (GetNewest(b"k"), ("get", b"k")),
    (Wait(b"k", None), ("wait", b"k", None)),
    (Gets([b"k", b"x"]), ("gets", [b"k", b"x"])),
    (Deletion(b"k"), ("deletion", b"k")),
    (EarlierDeletion(b"k", 7), ("earlier_deletion", b"k", 7)),
    (Revision(), ("revision",)),
    (Clock(), ("clock",)),
    (Info(), ("info",)),
    (Scan(b"", None, {"limit": 1, "metered": True}), ("scan", b"", None, {"limit": 1, "metered": True})),
    (CountKeys(b"a", b"z", {}), ("count", b"a", b"z", {})),
    (Changes(1, {}), ("changes", 1, {})),
    (WantedChanges(1, {"keys": [b"k"]}), ("wanted_changes", 1, {"keys": [b"k"]})),
    (FindLease(b"l", None), ("lease", b"l", None)),
    (FindLeases([b"l"]), ("leases", [b"l"])),
    (LeaseOwners([b"l"]), ("lease_owners", [b"l"])),
    (LeaseUses([b"l"]), ("lease_uses", [b"l"])),
    (LeaseList(b"", 5), ("lease_list", b"", 5)),
    (LeaseShards(1), ("lease_shards", 1)),
    (LeaseKeys(b"l", 1, b"", 5), ("lease_keys", b"l", 1, b"", 5)),
    (KeysOutside([(b"l", 1)], [b"a"]), ("lease_keys_outside", [(b"l", 1)], [b"a"])),
    (EndedLeases(0, 5), ("lease_ends", 0, 5)),
    (FindClaim(b"n", b"c"), ("claim", b"n", b"c")),
    (FindQueue(b"n", 5), ("lock_queue", b"n", 5)),
    (
        RedisSizes(3, b"p", b":", RedisPosition(b"k", b"g", ((b"m", b"m1"),))),
        ("redis_sizes", 3, b"p", b":", (b"k", b"g", ((b"m", b"m1"),))),
    ),
    (Counters([(b"g", b"s")], None), ("counters", [(b"g", b"s")], None)),
    (Counters([], IDENTITY), ("counters", [], msgspec.structs.astuple(IDENTITY))),
    (Front(b"q", 7, True), ("queue_front", b"q", 7, True)),
    (Decided(b"q"), ("queue_decided", b"q")),
    (DeadLetters(b"q", 7), ("queue_dead", b"q", 7)),
    (WaitingItems(b"q", 7, 8, 9), ("queue_waiting", b"q", 7, 8, 9)),
    (HeldItems(b"q", True, 7, 8, 9), ("queue_held", b"q", True, 7, 8, 9)),
    (QuotaUse([b"p"]), ("quota_use", [b"p"])),
    (Sizes(b"", b"/", b"a"), ("sizes", b"", b"/", b"a")),
    (AnswerPiece(b"s", 7, 2), ("redis_answer", b"s", 7, 2)),
    (CountRedisKeys(b"p", b"a", b"z", 7, 5), ("redis_keys", b"p", b"a", b"z", 7, 5)),
    (FindRestore(), ("restore",)),
    (HasVisibleKeys(), ("has_visible_keys",)),
    (FindStandby(), ("standby",)),
    (UsedLeases(b"l"), ("standby_leases", b"l")),
    (EtcdRead(RANGE), ("etcd", RANGE)),
    (EtcdPage(RANGE, 1), ("etcd_page", RANGE, 1)),
    (EtcdGrowth(b"a", b"b", 1, 0, 1), ("etcd_growth", b"a", b"b", 1, 0, 1)),
    (EtcdState(), ("etcd_state",)),
    (Txns(b"", 5), ("txns", b"", 5)),
    (Written(1), ("written", 1)),
    (Generations(False, b"l", 1), ("generations", False, b"l", 1)),
    (
        ReadKeys([b"k"], [b"x"], 1, [([(b"a", None)], 9)]),
        ("txn_keys", [b"k"], [b"x"], 1, [([(b"a", None)], 9)]),
    ),
    (
        Overtaken([(b"k", 0)], IDENTITY),
        ("txn_overtaken", [(b"k", 0)], msgspec.structs.astuple(IDENTITY)),
    ),
    (Commits(None), ("commits", None)),
    (CommitsAfter(Place(1, 2)), ("commits_after", (1, 2))),
    (RangeCommits(b"a", None, {}, Place(1, 2)), ("range_commits", b"a", None, {}, (1, 2))),
    (CountKeys(b"a", b"b", CUT), ("count", b"a", b"b", CUT)),
    (HistoryWritten(), ("history_written",)),
    (FindTimeline(7), ("timeline", 7)),
    (CountExtended(b"q", 5), ("queue_extended", b"q", 5)),
    (CountEnded(b"q", 5, 9), ("queue_ended", b"q", 5, 9)),
    (FirstEnd(b"q"), ("queue_first_end", b"q")),
    (Peek(b"q", 7, 8, 9), ("queue_peek", b"q", 7, 8, 9)),
    (LastHold(b"a"), ("last_hold", b"a")),
    (FindSwitchover(), ("switchover",)),
    (ChangedLeases(None, b"l"), ("lease_changes", None, b"l")),
    (LeasesAt(None, b"l", 1), ("leases_at", None, b"l", 1)),
    (VersionedRows(1, 0, 1, [2], []), ("versioned_rows", 1, 0, 1, [2], [])),
    (ChangedRows(1, 0, 1, [2], []), ("changed_rows", 1, 0, 1, [2], [])),
]


def test_every_query_has_a_sample():
    assert {sent[0] for _, sent in SENT} == QUERIES.keys()


@pytest.mark.parametrize(("query", "sent"), SENT, ids=[sent[0] for _, sent in SENT])
def test_a_query_keeps_its_bytes_and_gets_the_answer_that_it_declares(query, sent):
    assert query.encode() == msgpack.packb(sent)
    tablet = Tablet(MemoryEngines(SimFiles()), "t")
    tablet.run(commands.put(b"k", b"v"), Grant(b"l", 5000))
    remote = encoded_answer(tablet.machine, decode(query.encode()))
    assert query.decode_answer(remote) == tablet.machine.query(query)
    assert query.decode_answer(remote) == msgspec.msgpack.decode(remote, type=type_argument(type(query)))


@pytest.mark.parametrize(
    ("query", "answer", "sent"),
    [
        (
            FindQueue(b"n", 5),
            QueueAnswer([Member(b"v", 3, 900, 7)], [Member(b"w", 0, 800, None)], 1, 1),
            [[[b"v", 3, 900, 7]], [[b"w", 0, 800, None]], 1, 1],
        ),
        (Changes(1, {}), ChangePage([], 2), [[], 2]),
        (Changes(1, {}), ChangePage([], 2, 7), [[], 2, 7]),
        (Scan(b"", None, {}), ScanPage([], False, 1, None), [[], False, 1, None]),
        (Scan(b"", None, {"metered": True}), ScanPage([], False, 1, None, 0), [[], False, 1, None, 0]),
        (FindLeases([b"l"]), [LeaseTimes(1, 5000, 9000)], [[1, 5000, 9000]]),
        (EtcdState(), State(1, -1, None), [1, -1, None]),
        (CountRedisKeys(b"p", b"", None, 7, 5), KeyPage(1, 0, 0.0, None), [1, 0, 0.0, None]),
    ],
)
def test_an_answer_lacks_the_unused_fields_that_later_releases_added(query, answer, sent):
    assert msgspec.msgpack.encode(packed_answer(answer)) == msgpack.packb(sent)
    assert query.decode_answer(msgpack.packb(sent)) == answer


def test_a_scan_reports_its_cost_only_if_asked():
    tablet = Tablet(MemoryEngines(SimFiles()), "t")
    assert ask_packed(tablet.machine, ["scan", b"", None, {}]) == [[], False, 0, None]
