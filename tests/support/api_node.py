"""A node for tests of the API, without consensus or sockets.

Real state machines run in memory behind a router that applies each command at once. The view of the cluster
is a fake, and requests are built by hand.
"""

import heapq
import json
from collections.abc import Callable, Sequence
from random import Random
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import msgpack
import msgspec
from multidict import CIMultiDict, CIMultiDictProxy

from kvstore.base.budget import Budget
from kvstore.base.config import Config, NodeConfig
from kvstore.base.encoding.admin_bodies import NewNode, Recover, Resize
from kvstore.base.encoding.cluster_status import ClusterRow, NodeRow, PlanRow, ReplicaRow, ShardRow
from kvstore.base.http.messages import Headers, Request, Response
from kvstore.base.runtime.promises import Promise
from kvstore.errors import KvError
from kvstore.node.backup.change_readers import ChangeReaders
from kvstore.node.features import SUPPORTED, Features
from kvstore.node.flow.blocking_queue import BlockingQueues
from kvstore.node.flow.shedding import LoadShedding
from kvstore.node.health import Check
from kvstore.node.meta.access import Access
from kvstore.node.meta.cluster_map import ClusterMap, ClusterSettings, NodeRecord
from kvstore.node.meta.records import MetaRecords
from kvstore.node.replication.calls import (
    Answer,
    Call,
    Done,
    ReadAnswer,
    ReadCall,
    Shortcut,
    UnloggedCall,
    WriteCall,
)
from kvstore.node.replication.routing.router import Router
from kvstore.node.telemetry.activity import Activity
from kvstore.node.telemetry.rejections import Rejections
from kvstore.node.watch import Watches
from kvstore.placement import ShardMap
from kvstore.raft.messages import NORMAL, Configuration, Entry
from kvstore.server.assembly import build_api
from kvstore.service.backend import Backend
from kvstore.service.view.cluster_state import (
    AddedNodeRow,
    CanStopRow,
    LostShardRow,
    MoveRow,
    RebuildRow,
    ReclaimRow,
    RecoveryRow,
    RouteNode,
    RouteRow,
    Routes,
    TornRow,
    VerifyRow,
)
from kvstore.service.view.node_view import ClusterSurvey
from kvstore.store import StoreLimits, commands, queries
from kvstore.store.engine.memory import MemoryEngines
from kvstore.store.leases import ops as lease_commands
from kvstore.store.machine import Machine
from kvstore.store.ops import OPS
from kvstore.store.queries import Query
from kvstore.store.splits.copier import Copier
from kvstore.store.splits.ops import Seal
from kvstore.store.txn import ops as txn_commands
from kvstore.types import META_SHARD, LogIndex, NodeId, ReplicaId, ShardId, Term
from kvstore.wire.peer import Measures
from tests.support.fake_runtime import FakeTimer
from tests.support.packed_queries import encoded_answer
from tests.support.sim_files import SimFiles

REPEATABLE_TXN_OPS = {
    txn_commands.PREPARE,
    txn_commands.DECIDE,
    txn_commands.ASK,
    txn_commands.FINISH,
    txn_commands.PAUSE,
}


class InstantRouter:
    """Applies writes and answers reads synchronously.

    `fail` makes a shard answer with an error. `held` collects calls instead of running them, so that a test
    can release them in any order."""

    def __init__(self, shard_count: int, limits: StoreLimits | None = None) -> None:
        self.shard_map = ShardMap(shard_count)
        self.on_split: list[Callable[[], None]] = []
        self.runtime = StubRuntime()
        self.shedding = LoadShedding(self.runtime.now)
        self.blocking_queues = BlockingQueues(self.runtime.now, 1 << 40)
        self.budget = Budget(self.runtime, 384 << 20)
        self.unaware_reads = SimpleNamespace()
        self.splits_unanswered = 0
        """If set, the next repeatable write is applied and its answer is lost. The shards then split until
        there are this many, and the write is resent."""
        self.clock_ms = 1_000
        self.knows_clocks = True
        self.machines: dict[ShardId, Machine] = {}
        self.fail: dict[ShardId, KvError] = {}
        self.held: list[Callable[[], None]] | None = None
        self.calls: list[tuple[str, ShardId, Any]] = []
        self.deadlines: list[float] = []
        self.staleness_s: float | None = None
        self.waiting: list[Call] = []
        """Waiting reads, in order of arrival; `end_waits` answers them."""
        self.terms = dict.fromkeys(self.shard_map.shards, Term(1))
        """For each shard, the term in which this node leads it."""
        engines = self._engines = MemoryEngines(SimFiles())
        for shard in (*self.shard_map.shards, META_SHARD):
            machine = self.machines[shard] = Machine(engines.open(f"shard-{shard}"))
            machine.bootstrap(Configuration((ReplicaId("n1/1"),)))
            if limits is not None:
                self._apply(shard, commands.encode(None, [commands.set_limits(limits)]))

    def shard_of(self, key: bytes) -> ShardId:
        return self.shard_map.shard_of(key)

    def shards(self) -> Sequence[ShardId]:
        return self.shard_map.shards

    def leads_paused_shard(self) -> bool:
        return False

    @property
    def level(self) -> int:
        return SUPPORTED

    def clock_of(self, shard: ShardId) -> int | None:
        return self.clock_ms if self.knows_clocks else None

    def led_term(self, shard: ShardId) -> Term:
        return self.terms[shard]

    def add_shortcut(self, op_code: int, shortcut: Shortcut) -> None:
        """Does nothing: no other node forwards calls to this router."""

    def on_unlogged(self, kind: type, handler: Any) -> None:
        """Does nothing: no other node forwards calls to this router."""

    def hears_leader(self, shard: ShardId) -> bool:
        """No node keeps turns."""
        return False

    def local(self, shard: ShardId) -> None:
        """There is no local replica, so feeds read through the router."""

    # ---- splits ----------------------------------------------------------------------------------

    def split(self, count: int, *, is_known: bool = True) -> None:
        """Split shards until there are `count`. Without `is_known`, this node learns of each seal only when a
        call meets it."""
        founding = self.shard_map.founding
        for shard in map(ShardId, range(count - founding)):
            parent = self.machines[shard]
            if parent.seal is None:
                self._apply(shard, commands.encode(None, [Seal(parent.configuration.voters)]))
                assert parent.seal is not None, f"shard {shard} refuses the seal"
                children = self.shard_map.children_of(shard)
                engines = [self._engines.open(f"shard-{child}") for child in children]
                copier = Copier(parent, self.shard_map, shard, *engines)
                while not copier.is_whole:
                    copier.step()
                copier.finish()
                for child, engine in zip(children, engines, strict=True):
                    self.machines[child], self.terms[child] = Machine(engine), Term(self.terms[shard] + 1)
        if is_known:
            self.learn_sealed(count - founding)
        for call in list(self.waiting):
            if call in self.waiting:
                self._serve_wait(call)

    def learn_sealed(self, sealed: int) -> None:
        if sealed > self.shard_map.sealed:
            self.shard_map = ShardMap(self.shard_map.founding, sealed)
            for callback in list(self.on_split):
                callback()

    def _reaches_shard(self, call: Call) -> bool:
        """Follow the call's key past all seals. False if the call has failed instead."""
        while not call.is_direct and self.machines[call.shard].seal is not None:
            self.learn_sealed(call.shard + 1)
            if not call.follow_split(self.shard_map):
                return False
        return True

    # ---- calls -----------------------------------------------------------------------------------

    def dispatch(self, call: Call) -> None:
        """Supports only unlogged calls, and writes that have a shortcut."""
        if call.is_doubtful:
            call.prepare_resend()
        if not isinstance(call, UnloggedCall):
            self._try_shortcut(call, call.shortcut)
            return
        self.calls.append(("memory", call.shard, call.request))
        self.deadlines.append(call.deadline)

        def answer() -> ReadAnswer:
            replica: Any = SimpleNamespace(shard=call.shard, led_term=self.terms[call.shard], me="n1/1")
            value = call.handler.answer(replica, call)
            # Encode and decode the value, as a peer link would.
            value = msgspec.msgpack.decode(msgspec.msgpack.encode(value))
            return ReadAnswer(call.shard, value, self.clock_ms)

        self._run(call, answer)

    def write_then(
        self,
        shard: ShardId,
        command: bytes,
        identified: bool,
        deadline: float,
        done: Done,
        key: Any = None,
        is_exempt: bool = False,
        **flags: Any,
    ) -> None:
        self._write(WriteCall(shard, deadline, done, key, command=command, identified=identified, **flags))

    def _write(self, call: WriteCall) -> None:
        command = call.command
        try:
            commands.check(command)
        except KvError as error:
            # Fail the test instead of answering: a real leader validates only commands from other nodes.
            raise AssertionError(f"the API has let a malformed command through: {error}") from error
        identity, ops = commands.decode(command)
        assert call.identified == (identity is not None or all(map(_is_repeatable, ops)))
        self.calls.append(("write", call.shard, commands.decode(command)))
        self.deadlines.append(call.deadline)
        self._run(call, lambda: self._apply(call.shard, command))

    def _try_shortcut(self, call: WriteCall, shortcut: Shortcut) -> None:
        replica: Any = SimpleNamespace(machine=self.machines[call.shard])
        result = shortcut.answer(replica, call.command, self.clock_ms)
        if result is None:
            self._write(call)
        else:
            self._run(call, lambda: Answer(call.shard, result, self.clock_ms))

    def _apply(self, shard: ShardId, command: bytes) -> Answer:
        machine = self.machines[shard]
        index = LogIndex(machine.applied + 1)
        entry = Entry(index, Term(1), NORMAL, commands.payload(self.clock_ms, [command]))
        result = machine.apply([entry])[0][0]
        for call in [call for call in self.waiting if call.shard == shard and machine.seal is None]:
            # Answering an earlier call may have caused a write that already answered this call.
            if call in self.waiting:
                self._serve_wait(call)
        return Answer(shard, result, machine.clock_ms)

    def wait_then(
        self,
        shard: ShardId,
        query: Query,
        wait_until: float,
        deadline: float,
        done: Done,
        key: bytes | None = None,
    ) -> Call | None:
        assert wait_until <= deadline
        self.calls.append(("wait", shard, tuple(msgpack.unpackb(query.encode()))))
        self.deadlines.append(deadline)
        call = ReadCall(shard, deadline, done, key, query=query, wait_until=wait_until)
        self.waiting.append(call)
        self._serve_wait(call)
        return call

    def cancel(self, call: Call) -> None:
        if call in self.waiting:
            self.waiting.remove(call)

    def _serve_wait(self, call: Call, *, is_over: bool = False) -> None:
        if self.machines[call.shard].seal is not None:
            self.waiting.remove(call)
            if not self._reaches_shard(call):
                return
            self.waiting.append(call)
        try:
            if call.shard in self.fail:
                raise self.fail[call.shard]
            answer = self._read(call.shard, call.query, "linearizable")
        except KvError as error:
            self.waiting.remove(call)
            call.fail(error)
            return
        if is_over or call.query.is_met(answer.value):
            self.waiting.remove(call)
            call.finish(answer)

    def end_waits(self) -> None:
        for call in list(self.waiting):
            self._serve_wait(call, is_over=True)

    def read_then(
        self,
        shard: ShardId,
        query: Query,
        consistency: str,
        deadline: float,
        done: Done,
        max_staleness_s: float | None = None,
        key: Any = None,
        **flags: bool,
    ) -> None:
        self.calls.append((consistency, shard, tuple(msgpack.unpackb(query.encode()))))
        self.deadlines.append(deadline)
        call = ReadCall(shard, deadline, done, key, query=query, consistency=consistency, **flags)
        self._run(call, lambda: self._read(call.shard, query, consistency))

    def _read(self, shard: ShardId, query: Query, consistency: str) -> ReadAnswer:
        # Encode and decode as a peer link would, to check that the query and its answer are serializable.
        value = query.decode_answer(encoded_answer(self.machines[shard], queries.decode(query.encode())))
        staleness_s = self.staleness_s if consistency == "stale" else None
        return ReadAnswer(shard, value, int(self.machines[shard].clock_ms), staleness_s)

    def _run(self, call: Call, work: Callable[[], Any]) -> None:
        def go() -> None:
            if self.splits_unanswered and call.is_write and call.identified:
                count, self.splits_unanswered = self.splits_unanswered, 0
                work()
                call.is_doubtful = True
                self.split(count, is_known=False)
            if not self._reaches_shard(call):
                return
            if call.shard in self.fail:
                call.fail(self.fail[call.shard])
                return
            try:
                answer = work()
            except KvError as error:
                call.fail(error)
                return
            call.finish(answer)

        if self.held is None:
            go()
        else:
            self.held.append(go)

    def write(
        self,
        shard: ShardId,
        command: bytes,
        identified: bool,
        deadline: float,
        key: Any = None,
        **flags: bool,
    ) -> Promise[Answer]:
        promise: Promise[Answer] = Promise()
        self.write_then(shard, command, identified, deadline, promise.settle, key, **flags)
        return promise

    run = Router.run

    def read(
        self,
        shard: ShardId,
        query: Query,
        consistency: str,
        deadline: float,
        max_staleness_s: float | None = None,
        key: Any = None,
        **flags: bool,
    ) -> Promise[ReadAnswer]:
        promise: Promise[ReadAnswer] = Promise()
        self.read_then(shard, query, consistency, deadline, promise.settle, max_staleness_s, key, **flags)
        return promise


class StubCluster:
    """Replaces `NodeView` and `ClusterControl`: three nodes, of which n1 leads all shards by default."""

    me = NodeId("n1")

    loses_data = False

    def __init__(self, shard_map: ShardMap) -> None:
        self.shard_map = shard_map
        self.leaders: dict[ShardId, NodeId | None] = dict.fromkeys(shard_map.shards, NodeId("n1"))
        self.current_epoch = 5
        self.checks = [Check("joined", True), Check("leaders", True)]
        self.addresses = {NodeId(f"n{number}"): f"10.0.0.{number}:7401" for number in (1, 2, 3)}
        self.transfers: list[tuple[ShardId, NodeId]] = []
        self.rebuilds: list[tuple[ShardId, NodeId]] = []
        self.changes: list[tuple[str, str]] = []
        """The requested changes of nodes."""
        self.moves_left = 0
        """The number of replicas that a leaving node still holds."""
        self.rebuild_role = "learner"
        self.moves: list[tuple[ShardId, NodeId, NodeId]] = []
        self.level = SUPPORTED
        self.measures: dict[NodeId, Measures] = {}
        self.recoveries: list[Recover] = []
        self.records: dict[NodeId, NodeRecord] = {}
        self.guards: dict[NodeId, bool | None] = {}
        self.activity = Activity(lambda: 0.0)
        self.rejections = Rejections(lambda: 0.0)
        self.change_readers = Mock(ChangeReaders, **{"lags_s.return_value": {}})

    def usage(self) -> None:
        return None

    def switches_to(self) -> str:
        return ""

    def is_standby(self) -> bool:
        return False

    def is_promoted(self) -> bool:
        return False

    def knows_a_data_shard(self) -> bool:
        return True

    def standby(self) -> None:
        return None

    def audit_of_all(self, request: Any, wait_s: float) -> Promise[Any]:
        replies: Promise[Any] = Promise()
        replies.resolve({self.me: None})
        return replies

    def activity_of_all(self, request: Any, wait_s: float) -> Promise[Any]:
        replies: Promise[Any] = Promise()
        replies.resolve({self.me: self.activity.report()})
        return replies

    def on_split(self, shard_map: ShardMap) -> None:
        self.shard_map = shard_map
        self.leaders = {shard: self.leaders.get(shard, self.me) for shard in shard_map.shards}

    def epoch(self) -> int:
        return self.current_epoch

    @property
    def features(self) -> Features:
        features = Features()
        features.rise(self.level)
        return features

    def feature_level(self) -> int:
        return self.level

    def leader_of(self, shard: ShardId) -> NodeId | None:
        return self.leaders.get(shard)

    def term_of(self, shard: ShardId) -> int:
        return 1

    async def reclaim(self, deadline: float, *, keeps_history: bool, is_forced: bool) -> ReclaimRow:
        return ReclaimRow(0, [], [])

    def cluster_id(self) -> bytes:
        return b"c1"

    def client_address(self, node: NodeId) -> str | None:
        return self.addresses.get(node)

    def node_records(self) -> dict[NodeId, NodeRecord]:
        return self.records

    def round_trips_s(self) -> dict[NodeId, float]:
        return {}

    def is_leader_silent(self, shard: ShardId, for_s: float) -> bool:
        return self.leaderless_s(shard) > 0

    def leaderless_s(self, shard: ShardId) -> float:
        return 0.0 if self.leader_of(shard) else float("inf")

    def reaches_leader(self, shard: ShardId) -> Promise[bool]:
        return _known(self.leader_of(shard) is not None)

    def extent_of(self, shard: ShardId) -> Promise[tuple[int, int]]:
        return _known((9, 4096))

    def routes(self) -> Routes:
        rows = [
            RouteRow(shard, *self.shard_map.range_of(shard), self.leaders[shard], list(self.addresses), 77)
            for shard in self.shard_map.shards
        ]
        nodes = [RouteNode(node, address) for node, address in self.addresses.items()]
        return Routes(self.current_epoch, rows, nodes)

    def nodes(self) -> Promise[list[NodeRow]]:
        return _known(
            [NodeRow(node, address, "", "", "", 1.0, True) for node, address in self.addresses.items()]
        )

    def add_node(self, body: NewNode, deadline: float) -> Promise[AddedNodeRow]:
        self.changes.append(("add", body.id))
        return _known(AddedNodeRow(NodeId(body.id), "joining", f"kvstored --join a:1 --node {body.id}"))

    def plan(self, without: NodeId | None, *, zones_first: bool) -> Promise[PlanRow]:
        return _known(PlanRow([], [], [], []))

    def plan_move(self, shard: ShardId, source: NodeId, target: NodeId) -> PlanRow:
        return PlanRow([], [], [], [])

    def can_stop(self, node: NodeId, deadline: float) -> Promise[CanStopRow]:
        return _known(CanStopRow(node, True, False, []))

    def drain_node(self, node: NodeId, deadline: float, *, undo: bool) -> Promise[int]:
        self.changes.append(("keep" if undo else "drain", node))
        return _known(self.moves_left)

    def remove_node(self, node: NodeId, deadline: float, *, is_dead: bool) -> Promise[int]:
        self.changes.append(("give up" if is_dead else "remove", node))
        return _known(self.moves_left)

    def resize(self, change: Resize, deadline: float) -> Promise[None]:
        return _known(None)

    def upgrade(self, deadline: float) -> Promise[int]:
        return _known(1)

    async def peer_guards(self, deadline: float) -> dict[NodeId, bool | None]:
        return self.guards

    async def survey(self) -> ClusterSurvey:
        return ClusterSurvey(
            await self.cluster(), await self.nodes(), await self.shard_rows(), dict(self.measures)
        )

    def cluster(self) -> Promise[ClusterRow]:
        return _known(ClusterRow("paper", "c1", NodeId("n1"), "ok", [], 4, 3, [], 3, self.me))

    def shard_rows(self) -> Promise[list[ShardRow]]:
        rows = [
            ShardRow(
                shard,
                *self.shard_map.range_of(shard),
                leader,
                3,
                [ReplicaRow(NodeId("n1"), "leader", 9)],
                9,
                2,
            )
            for shard, leader in self.leaders.items()
        ]
        return _known(rows)

    def liveness(self) -> list[Check]:
        return [Check("loop", True)]

    def readiness(self) -> list[Check]:
        return self.checks

    def transfer(self, shard: ShardId, to: NodeId, deadline: float) -> Promise[None]:
        self.transfers.append((shard, to))
        self.leaders[shard] = to
        return _known(None)

    def move(self, shard: ShardId, source: NodeId, target: NodeId, deadline: float) -> Promise[MoveRow]:
        self.moves.append((shard, source, target))
        return _known(MoveRow(shard, source, target, [target], is_done=len(self.moves) > 1))

    def rebuild(self, shard: ShardId, node: NodeId, deadline: float) -> Promise[RebuildRow]:
        self.rebuilds.append((shard, node))
        return _known(RebuildRow(shard, node, ReplicaId(f"{node}/2"), self.rebuild_role))

    def verify(
        self, shard: ShardId, run: int | None, deadline: float, trust: NodeId | None
    ) -> Promise[VerifyRow]:
        return _known(VerifyRow(shard, run or 1, None))

    def recover(self, step: Recover, deadline: float) -> Promise[RecoveryRow]:
        self.recoveries.append(step)
        lost = LostShardRow(ShardId(0), NodeId("n1"), 9, 0.5, [])
        torn = TornRow("00ff", [ShardId(1)], [ShardId(0)], ["a"], is_certain=True)
        return _known(RecoveryRow([lost] if step.dead else [], torn=[torn] if step.step == "settle" else []))

    def stacks(self) -> Promise[dict[str, int]]:
        return _known({})

    def facts(self) -> dict[str, Any]:
        return {"engine": "memory"}


def _known(value: Any) -> Promise[Any]:
    promise: Promise[Any] = Promise()
    promise.resolve(value)
    return promise


def _is_repeatable(op: commands.Op) -> bool:
    """Whether applying the op twice is harmless, because it has its own id or changes nothing."""
    subject = OPS[op[0]].shape.__module__
    if op[0] == txn_commands.TXN:
        return all(each[0] == txn_commands.GET for branch in op[2:] for each in branch)
    if subject == "kvstore.store.leases.ops":
        return op[0] not in (lease_commands.GRANT, lease_commands.GRANT_TO)
    repeatable = ("kvstore.store.locks.ops", "kvstore.store.restore.ops", "kvstore.store.etcd.restore")
    repeatable += ("kvstore.store.redis.restore", "kvstore.store.stream.ops", "kvstore.store.standby.ops")
    repeatable += ("kvstore.store.stream.timelines",)
    return subject in repeatable or op[0] in REPEATABLE_TXN_OPS


class StubRuntime:
    """The part of a runtime that the API uses."""

    def __init__(self) -> None:
        self.rng = Random(1)
        self.time_s = 100.0
        self.tick_s = 0.0
        """How far the clock advances on each reading; simulates slow work."""
        self._turns: list[Callable[[], None]] = []
        self._timers: list[tuple[float, int, FakeTimer]] = []
        self._timer_count = 0

    def now(self) -> float:
        self.time_s += self.tick_s
        return self.time_s

    def wall_s(self) -> float:
        return 1_800_000_000 + self.now()

    def call_soon(self, callback: Callable[..., None], *args: Any) -> None:
        self._turns.append(lambda: callback(*args))

    def call_later(self, delay_s: float, callback: Callable[..., None], *args: Any) -> FakeTimer:
        self._timer_count += 1
        timer = FakeTimer(callback, args)
        heapq.heappush(self._timers, (self.time_s + delay_s, self._timer_count, timer))
        return timer

    def in_thread(self, work: Callable[[], Any], done: Done, *, thread: str) -> None:
        def run() -> None:
            try:
                result, error = work(), None
            except KvError as raised:
                result, error = None, raised
            done(result, error)

        self._turns.append(run)

    def turn(self) -> None:
        """Run the scheduled callbacks until none is left."""
        for _ in range(10_000):
            if not self._turns:
                return
            self._turns.pop(0)()
        raise AssertionError("the loop is kept busy for nothing")

    def run(self, seconds: float) -> None:
        end = self.time_s + seconds
        self.turn()
        while self._timers and self._timers[0][0] <= end:
            self.time_s, _, timer = heapq.heappop(self._timers)
            if not timer.is_cancelled:
                timer.callback(*timer.args)
            self.turn()
        self.time_s = end


class Reply:
    """The response to a request. Reading it asserts that there was exactly one response."""

    def __init__(self) -> None:
        self.response: Response | None = None
        self.stream: ListStream | None = None

    def answer(self, request: Request, response: Response) -> None:
        assert self.response is None
        self.response = response

    def open_stream(self, request: Request, response: Response) -> ListStream:
        self.answer(request, response)
        self.stream = ListStream(response.body)
        return self.stream

    @property
    def is_there(self) -> bool:
        return self.response is not None

    @property
    def status(self) -> int:
        assert self.response is not None, "no answer yet"
        return self.response.status

    @property
    def headers(self) -> Headers:
        assert self.response is not None, "no answer yet"
        return self.response.headers

    @property
    def body(self) -> bytes:
        assert self.response is not None, "no answer yet"
        return self.response.body

    @property
    def content(self) -> Any:
        if self.headers["Content-Type"] == "application/msgpack":
            return msgpack.unpackb(self.body)
        assert "json" in self.headers["Content-Type"], self.headers
        return json.loads(self.body)

    @property
    def lines(self) -> list[Any]:
        assert self.stream is not None, "not a stream"
        return [json.loads(line) for line in b"".join(self.stream.pieces).splitlines()]


class ListStream:
    """Collects the written pieces; signals back-pressure after `room` pieces."""

    def __init__(self, first: bytes) -> None:
        self.pieces = [first]
        self.is_open = True
        self.is_ended = False
        self.room = 1_000_000
        self.waiting: Callable[[], None] | None = None

    def write(self, piece: bytes) -> bool:
        assert not self.is_ended
        self.pieces.append(piece)
        self.room -= 1
        return self.room > 0

    def on_drain(self, callback: Callable[[], None]) -> None:
        self.waiting = callback

    def end(self) -> None:
        self.is_ended = True


def config_of(**sections: Any) -> Config:
    nodes = tuple(
        NodeConfig(id=f"n{number}", client=f"10.0.0.{number}:7401", peer=f"10.0.0.{number}:7501")
        for number in (1, 2, 3)
    )
    return Config(cluster="paper", nodes=nodes, shards=4, **{"insecure": True} | sections)


def access_on(router: Any, runtime: Any) -> Access:
    """The access state of a node whose copy of the meta shard is up to date."""
    cluster_map = ClusterMap({}, ClusterSettings(3, 8))
    cluster_map.revision = 1
    return Access(router, runtime, MetaRecords(router, runtime), cluster_map, lambda: "")


class ApiNode:
    """The API under test, with methods to send requests to it."""

    def __init__(self, shard_count: int = 4, store: StoreLimits | None = None, **sections: Any) -> None:
        self.router = InstantRouter(shard_count, store)
        self.view = StubCluster(self.router.shard_map)
        self.router.on_split.append(lambda: self.view.on_split(self.router.shard_map))
        self.runtime = self.router.runtime
        config = config_of(**sections)
        self.watches = Watches(
            self.router,
            {},
            self.runtime,  # type: ignore[arg-type]
            config.limits.watchers_max,
        )
        self.access = access_on(self.router, self.runtime)
        backend = Backend(config, self.runtime, self.router, self.view, self.access, self.watches)
        self.api, (self.etcd, self.redis) = build_api(backend, self.view)  # type: ignore[arg-type]

    def ask(
        self, method: str, target: str, body: bytes = b"", headers: dict[str, str] | None = None, **more: str
    ) -> Reply:
        """`more` holds further headers: `if_match="7"` is If-Match."""
        reply = Reply()
        self.api.handle(self.request(method, target, reply, body, headers, **more))
        self.runtime.turn()
        return reply

    def begin(self, method: str, target: str, content: Any, **more: str) -> Reply:
        """Like `ask_json`, but does not run the scheduled callbacks."""
        reply, headers = Reply(), {"Content-Type": "application/json"}
        self.api.handle(self.request(method, target, reply, json.dumps(content).encode(), headers, **more))
        return reply

    @staticmethod
    def request(
        method: str,
        target: str,
        reply: Reply,
        body: bytes = b"",
        headers: dict[str, str] | None = None,
        **more: str,
    ) -> Request:
        all_headers: CIMultiDict[str] = CIMultiDict(headers or {})
        for name, value in more.items():
            all_headers[name.replace("_", "-")] = value
        return Request(method, target, CIMultiDictProxy(all_headers), body, "10.9.9.9", reply)

    def ask_json(self, method: str, target: str, content: Any, **more: str) -> Reply:
        return self.ask(
            method, target, json.dumps(content).encode(), {"Content-Type": "application/json"}, **more
        )

    def ask_msgpack(self, method: str, target: str, content: Any, **more: str) -> Reply:
        headers = {"Content-Type": "application/msgpack", "Accept": "application/msgpack"}
        return self.ask(method, target, msgpack.packb(content), headers, **more)

    def put(self, key: str, value: str = "v", **more: str) -> Reply:
        return self.ask("PUT", f"/v1/kv/{key}", value.encode(), **more)

    def value(self, key: str) -> bytes | None:
        reply = self.ask("GET", f"/v1/kv/{key}")
        return reply.body if reply.status == 200 else None

    def problem(self, reply: Reply, status: int, code: str) -> dict[str, Any]:
        """The problem document of a failed request, after checking its mandatory fields."""
        assert (reply.status, reply.content.get("code")) == (status, code), reply.response
        assert reply.headers["Content-Type"] == "application/problem+json"
        document = reply.content
        assert isinstance(document, dict)
        assert document["status"] == status
        assert {"type", "title", "detail", "retryable", "request_id"} <= document.keys()
        assert reply.headers["KV-Request-Id"] == document["request_id"]
        return document
