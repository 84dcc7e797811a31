"""One peer message of each kind, in the order of their tags. Append only: their bytes are golden.

A message that has gained fields since a release stays here with the default values of the new fields. `GROWN`
has a sample with the new fields set.
"""

from msgspec.structs import replace

from kvstore.node.boot.identity import DirectoryIdentity
from kvstore.placement.vitals import Penalty, Vitals
from kvstore.raft.messages import (
    AppendReply,
    AppendRequest,
    Configuration,
    Entry,
    Heartbeat,
    HeartbeatReply,
    SnapshotMeta,
    SnapshotOffer,
    TimeoutNow,
    VoteReply,
    VoteRequest,
)
from kvstore.types import Incarnation, LogIndex, Mark, NodeId, ReplicaId, ShardId, Term
from kvstore.wire import peer
from kvstore.wire.audit_messages import AuditLine, AuditReply, AuditRequest
from kvstore.wire.boot_messages import (
    MEMBER,
    PROPOSED,
    Ballot,
    BootState,
    Directory,
    Proposal,
    ShardPlan,
)
from kvstore.wire.cache_messages import (
    CacheCounts,
    CachedDelete,
    CachedGet,
    CachedPut,
    CacheIdentity,
    CacheRequest,
)
from kvstore.wire.link_messages import LaneProbe, LaneReport, Relayed
from kvstore.wire.rollback_messages import LogEnd, LogEndsReply, LogEndsRequest, Marks
from kvstore.wire.schedule_messages import ScheduleReply, ScheduleRequest
from kvstore.wire.scrub_messages import ScrubReply, ScrubRequest, TabletNotice
from kvstore.wire.snapshot_messages import (
    SnapshotChunk,
    SnapshotChunkRequest,
    SnapshotDamaged,
    SnapshotFile,
    SnapshotGone,
    SnapshotManifest,
    SnapshotManifestRequest,
)
from kvstore.wire.turn_messages import ForwardTurn, TurnRequest

A, B = ReplicaId("n1/1"), ReplicaId("n2/3")
N1, N2 = NodeId("n1"), NodeId("n2")
SHARD, TERM, INDEX = ShardId(7), Term(5), LogIndex(300)
ID = bytes(range(16))
META = SnapshotMeta(INDEX, TERM, Configuration((A, B), (A,), (B,), ()))
GROWN_META = replace(META, configuration=replace(META.configuration, newest=9))
ENTRY = Entry(LogIndex(301), TERM, 0, b"\x92\x01\x90")
BALLOT = Ballot(2, b"n" * 16)
PROPOSAL = Proposal(BALLOT, ID, b"hash", (ShardPlan(SHARD, (A, B)),), (Directory(N1, ID), Directory(N2, ID)))
ADDRESS = peer.NodeAddress(N1, 4, "10.0.0.1:7501", "10.0.0.1:7401")

RAFT = (
    VoteRequest(A, B, TERM, INDEX, Term(4), True, False, 90_000, LogIndex(298), Term(4)),
    VoteReply(A, B, TERM, True, False, 90_000, LogIndex(298), Term(4)),
    AppendRequest(A, B, TERM, INDEX, Term(4), LogIndex(299), 12, (ENTRY,)),
    AppendReply(A, B, TERM, INDEX, True, LogIndex(250), Term(3), 12),
    Heartbeat(A, B, TERM, INDEX, 13),
    HeartbeatReply(A, B, TERM, 13),
    SnapshotOffer(A, B, TERM, INDEX, META),
    TimeoutNow(A, B, TERM),
)

SAMPLES: list[peer.PeerMessage] = [
    peer.Hello(1, "demo", ID, N1, 77, 1, b"hash", ADDRESS),
    peer.NodeHeartbeat(3, 1000, ((SHARD, A, TERM),), ((SHARD, 90_000),), (TERM,)),
    peer.NodeHeartbeatReply(3, 1000, (SHARD,), True),
    peer.RaftMessages(SHARD, RAFT),
    peer.ForwardWrite(9, SHARD, b"\x91\xc0", True, 5000),
    peer.ForwardRead(10, SHARD, b"\x93", "linearizable", 750),
    peer.ForwardWait(11, SHARD, b"\x93", 4000, 9000),
    peer.ForwardReply(9, "conflict", {"detail": "x", "retry_after": 1}, b""),
    peer.IndexRequest(11, SHARD),
    peer.IndexReply(11, INDEX, None),
    peer.AddressBook((ADDRESS,)),
    peer.QuarantineNotice(SHARD, B),
    peer.NodeRemoved(N1),
    BootState(N1, ID, PROPOSED, {"shards": "16"}, BALLOT, PROPOSAL, False),
    SnapshotManifestRequest(SHARD, INDEX, TERM),
    SnapshotManifest(SHARD, ID, META, 65_536, (SnapshotFile("000012.sst", 70_000, (1, 0xFFFFFFFF)),)),
    SnapshotChunkRequest(SHARD, ID, 0, 1),
    SnapshotChunk(SHARD, ID, 0, 1, b"content"),
    SnapshotGone(SHARD, INDEX, TERM, b""),
    peer.Refusal("node n9 is not known to this node"),
    peer.StatusRequest(12),
    peer.StatusReply(
        12,
        (peer.LedShard(SHARD, TERM, A, (A, B), (), ((B, INDEX),), INDEX, 41),),
        ((SHARD, B),),
        ((SHARD, A),),
    ),
    peer.TransferRequest(13, SHARD, N2),
    peer.RebuildRequest(14, SHARD, A),
    peer.RebuildReply(14, None, "overloaded", "another change of members is under way"),
    peer.CreateReplica(SHARD, B),
    peer.CreateRefused(SHARD, B),
    peer.DestroyReplica(SHARD, A),
    peer.MembershipQuestion(SHARD, A),
    peer.CopiesRequest(15),
    peer.CopiesReply(
        15, (peer.ReplicaCopy(SHARD, A, (A, B), (), Incarnation(3), TERM, INDEX, 41, False, 900, False),)
    ),
    peer.TakeCopy(16, SHARD, B, 1 << 50),
    peer.CopyTaken(16, "the disk is full"),
    peer.ForwardCached(
        15,
        SHARD,
        CacheRequest(
            "pages",
            40,
            (
                CachedGet(b"a"),
                CachedPut(b"b", b"1", "text/html", 5000, True),
                CachedDelete(b"c"),
                CacheCounts(),
            ),
            CacheIdentity(b"s", 3, 1 << 32),
        ),
        750,
    ),
    peer.ShardsSealed(5),
    peer.ForwardRedis(7, ShardId(3), b"parcel", 750),
    peer.DiskNearlyFull(),
    peer.ReclaimRequest(7, ((ShardId(3), 900),)),
    peer.ReclaimReply(7, 1 << 20, 1 << 30, False, ""),
    peer.DeleteAllowance(1 << 20, 1 << 22, False, True),
    peer.HistoryAllowance(1 << 20),
    peer.LogNeeds(((ShardId(3), Term(2), LogIndex(41)),)),
    peer.Renewing(SHARD, 250),
    AuditRequest(7, 50, "flush"),
    AuditReply(
        7, 60, (AuditLine(1_772_373_900_000, "redis flushdb", "ann", "::1", {"database": "0"}, "ok"),)
    ),
    peer.ActivityRequest(7),
    peer.ActivityReply(
        7, (peer.HotKey(b"k", 1.5, 0.25),), ((2.0, peer.SlowRequest("http", "put", "200", 130, "ann", b"k")),)
    ),
    peer.ChangeReaderSeen("offsite", 1200),
    peer.SubscribersChanged(),
    peer.SubscribersRequest(7, 99, 2, 5),
    peer.SubscribersReply(7, 99, 2, 5, 8, True, ((0, b"news", 2), (1, b"n*", 0))),
    peer.SiblingReadiness("member: opening tablets"),
    ScrubRequest(3, SHARD, A, 99, True, INDEX, False),
    ScrubReply(3, INDEX, b"digest", "damage", "problem"),
    TabletNotice(SHARD, A, True),
    SnapshotDamaged(SHARD),
    LaneProbe(7, 2, True, b"\0\0"),
    LaneReport(7, (7, 6, 0), (900, 70_000, 0), (N1,)),
    Relayed(N1, NodeId("n2"), 1, b"frame"),
    peer.MasterChoice(4, 3, N1, True),
    peer.PublishedRequest(7, 1_500_000),
    peer.PublishedReply(7, ((0, 1200, 900), (15, 0, 3))),
    peer.ShardReports((peer.ShardReport(SHARD, TERM, True, (N1,), 3, False, "paris", 1_800_000, "lyon"),)),
    peer.LastServed(SHARD, 1_800_000),
    Marks(Mark(9, 300), Mark(0, 7)),
    LogEndsRequest(7, Mark(9, 300), Mark(9, 302), (SHARD,)),
    LogEndsReply(
        7,
        Mark(0, 7),
        (LogEnd(SHARD, A, Incarnation(4), TERM, TERM, INDEX, Configuration((A, B)), False, (A, B)),),
        (N1,),
        (N1,),
    ),
    peer.PredictedClock(SHARD, Term(7), 1_800_000, True),
    peer.WithdrawWrite(77),
    ForwardTurn(78, ShardId(3), TurnRequest("ann", "t1", [b"a", b"b"], 500, True), 700),
    ScheduleRequest(79, (b"12345678",)),
    ScheduleReply(79, 1_800_000_000_000, (b"12345678",)),
    peer.MetricsRequest(7),
    peer.MetricsReply(7, b'kv_keys{node="n1+2"} 1.0\n'),
]

_by_kind = {type(sample): sample for sample in SAMPLES}
_COPY = _by_kind[peer.CopiesReply].copies[0]
GROWN: list[peer.PeerMessage] = [
    replace(_by_kind[peer.ForwardWrite], is_exempt=True),
    replace(_by_kind[peer.Hello], level=1, supported=2, release="0.3.0", speaks_tls=True, member_at=9),
    replace(
        _by_kind[peer.NodeHeartbeat],
        level=1,
        hashes=(peer.ReplicaHashes(SHARD, A, ((128, 0xC0FFEE),)),),
        clock_s=7.5,
        sent_at=2.25,
    ),
    replace(_by_kind[peer.StatusRequest], min_level=2, wants_measures=True),
    replace(_by_kind[peer.NodeHeartbeatReply], held_us=25),
    replace(
        _by_kind[peer.StatusReply],
        led=(peer.LedShard(SHARD, TERM, A, (A, B), (), ((B, INDEX),), INDEX, 41, ((A, B), (A,))),),
        level=1,
        supported=2,
        min_level=2,
        release="0.3.0",
        troubles=(("disk_space", "nearly full"),),
        fetches=(peer.SnapshotFetch(SHARD, 70_000, 1 << 20, 900),),
        reached=(N1,),
        sealed=5,
        ready_to_seal=(SHARD,),
        sizes=((SHARD, 1 << 20),),
        seal_refusal=(SHARD, "the end of a backup"),
        measures=peer.Measures(1.5e9, (("kv_keys", {"shard": "7"}, 41.0),)),
        damaged_tablets=(SHARD,),
        wrong_tablets=(SHARD,),
        disputed_tablets=(SHARD,),
        room_bytes=-5,
        disk_stops_writes=True,
        trouble_codes=(("disk_space", "only-deletes"),),
        confirming=(ShardId(7),),
        guards_peers=True,
        lacks=(peer.Lack(N2, 70_000, -5),),
        vitals=Vitals(900, 200, 350, (N1,), (N2,)),
        penalties=(Penalty("bad_link", (N1, N2), 60.0, 1.5),),
        standby=("paris", 1_800_000_000_000),
    ),
    replace(
        _by_kind[ScrubRequest],
        differs=True,
        is_wrong=True,
        is_background=True,
        is_unanimous=True,
        is_confirmed=True,
        is_spare=True,
    ),
    replace(_by_kind[peer.Refusal], runs_twice=True, heard=((N1, 7),)),
    replace(_by_kind[ScrubReply], is_disputed=True, is_unconfirmed=True),
    replace(_by_kind[BootState], supported=2, accepted=replace(PROPOSAL, level=1, zones_first=True)),
    peer.RaftMessages(
        SHARD,
        (SnapshotOffer(A, B, TERM, INDEX, GROWN_META), TimeoutNow(A, B, TERM, INDEX, TERM)),
        True,
        167,
        2.25,
        1500,
    ),
    peer.IndexRequest(11, SHARD, A, TERM, (b"\x93",)),
    peer.IndexReply(11, LogIndex(0), "wrong-route", B, TERM, (b"\x94",)),
    replace(_by_kind[SnapshotManifest], meta=GROWN_META, is_disputed=True),
    peer.CopiesReply(
        15,
        (
            replace(
                _COPY,
                is_sealed=True,
                has_had_children=True,
                stored_bytes=70,
                unflushed_bytes=7,
                is_wrong=True,
            ),
        ),
        (N1,),
        (NodeId("n2"),),
        3,
        2,
        ((SHARD, A),),
        1 << 20,
    ),
    replace(_by_kind[peer.ActivityReply], rejections=(peer.Rejected(b"api", b"user:ann", 3),)),
    replace(_by_kind[peer.TakeCopy], ancestor=ShardId(1)),
    replace(_by_kind[peer.DestroyReplica], is_superseded=True),
    replace(_by_kind[peer.NodeRemoved], revision=9),
    peer.DiskNearlyFull(is_over=True),
]


IDENTITY = DirectoryIdentity(1, "demo", N1, ID, MEMBER, BALLOT, PROPOSAL, (ADDRESS,))
