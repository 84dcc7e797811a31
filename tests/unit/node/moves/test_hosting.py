"""A node creates and destroys replicas on the orders of shard leaders."""

from typing import Any

import pytest

from kvstore.errors import DiskFailed, Fatal
from kvstore.node.disk.tablets import Tablets
from kvstore.node.moves.hosting import Hosting
from kvstore.node.repair.quarantine import Quarantine
from kvstore.raft.messages import Configuration
from kvstore.store.engine.memory import MemoryEngines
from kvstore.types import Incarnation, NodeId, ReplicaId, ShardId
from kvstore.wal import Quarantined, Recovered, RecoveredReplica, ShardCreated, ShardDestroyed
from kvstore.wire import peer
from kvstore.wire.boot_messages import ShardPlan
from tests.support.sim_files import SimFiles
from tests.unit.node.moves.groups import N1, N2, NEW, OLD, SHARD, THIRD, THREE


class Log:
    """Collects records; `sync` makes them durable."""

    def __init__(self) -> None:
        self.records: list[Any] = []
        self.callbacks: list[Any] = []

    def persist(self, records: list[Any], then: Any = None) -> None:
        self.records += records
        if then is not None:
            self.callbacks.append(then)

    def sync(self) -> None:
        callbacks, self.callbacks = self.callbacks, []
        for callback in callbacks:
            callback()


class Instant:
    """A minimal runtime: work for threads runs at once, and timers fire when the test triggers them."""

    def __init__(self) -> None:
        self.timers: list[Any] = []

    def in_thread(self, work: Any, done: Any, *, thread: str) -> None:
        done(work(), None)

    def call_later(self, delay_s: float, callback: Any, *arguments: Any) -> None:
        self.timers.append(lambda: callback(*arguments))


class StubReplica:
    is_wrong = False

    def __init__(self, incarnation: int) -> None:
        self.shard, self.incarnation, self.me = SHARD, incarnation, ReplicaId(f"n1/{incarnation}")
        self.led_term = None
        self.is_closed = False
        self.machine = self

    def close(self) -> None:
        self.is_closed = True


class StubHost:
    me = N1
    peers = (N2,)
    is_stopped = False

    def __init__(self) -> None:
        self.log = Log()
        self.persist = self.log.persist
        self.runtime = Instant()
        self.replicas: dict[ShardId, StubReplica] = {}
        self.damaged: dict[ShardId, str] = {}
        self.damaged_replicas: dict[ShardId, ReplicaId] = {}
        self.on_message: dict[type, Any] = {}
        self.register = self.on_message.update
        self.sent: list[tuple[NodeId, Any]] = []

    def remove(self, replica: StubReplica) -> None:
        del self.replicas[replica.shard]

    def send_control(self, node: NodeId, message: Any) -> None:
        self.sent.append((node, message))

    def hear(self, message: Any) -> None:
        self.on_message[type(message)](N2, message)


class StubNode:
    """A stub node, with its log and the disk of its tablets."""

    def __init__(self) -> None:
        self.files = SimFiles()
        self.host = StubHost()
        self.tablets = Tablets(self.files, "/data", N1, MemoryEngines(self.files))
        self.tablets.prepare()
        self.forgotten: list[ShardId] = []
        self.obstacles: list[Fatal] = []
        host: Any = self.host
        self.quarantine = Quarantine(host)
        self.left: list[tuple[ShardId, NodeId]] = []
        self.hosting = Hosting(
            host,
            self.tablets,
            self.quarantine,
            None,
            self._open,
            self.forgotten.append,
            lambda *end: self.left.append(end),
            lambda replica: False,
        )
        self.hosting.is_open = True

    def _open(self, shard: ShardId, incarnation: Incarnation, replica: RecoveredReplica, _engine) -> None:
        assert replica.created is not None
        assert replica.created.configuration == Configuration(), "who joins knows no members"
        if self.obstacles:
            raise self.obstacles.pop()
        self.host.replicas[shard] = StubReplica(incarnation)

    def make_directory(self, name: str) -> None:
        self.files.mkdirs(self.tablets.path(name))
        self.files.create(self.tablets.path(name) + "/tablet")

    def kinds(self) -> list[type]:
        return [type(record) for record in self.host.log.records]


@pytest.fixture
def keep() -> StubNode:
    return StubNode()


def test_a_successor_is_hosted_only_once_its_creation_is_durable(keep: StubNode) -> None:
    keep.quarantine.hold(SHARD, Incarnation(1), "rot")
    keep.host.hear(peer.CreateReplica(SHARD, NEW))
    keep.host.hear(peer.CreateReplica(SHARD, NEW))
    assert keep.kinds() == [ShardCreated]
    assert keep.host.replicas == {}
    keep.host.log.sync()
    assert keep.host.replicas[SHARD].me == NEW
    assert keep.forgotten == [SHARD]
    keep.host.hear(peer.CreateReplica(SHARD, NEW))
    assert keep.kinds() == [ShardCreated]


def test_a_successor_whose_tablet_can_not_be_made_yet_is_neither_lost_nor_given_up(keep: StubNode) -> None:
    keep.obstacles = [DiskFailed("Too many open files")] * 2
    keep.host.hear(peer.CreateReplica(SHARD, NEW))
    keep.host.log.sync()
    for _ in range(2):
        assert keep.host.replicas == {}
        keep.host.runtime.timers.pop()()
    assert keep.host.replicas[SHARD].me == NEW
    assert keep.kinds() == [ShardCreated], "no mark"


def test_a_later_incarnation_waits_until_one_in_the_making_is_there_and_refuses_it(keep: StubNode) -> None:
    for replica in (NEW, THIRD):
        keep.host.hear(peer.CreateReplica(SHARD, replica))
    keep.host.log.sync()
    assert keep.host.replicas[SHARD].me == NEW
    keep.host.hear(peer.CreateReplica(SHARD, THIRD))
    assert keep.host.sent[0] == (N2, peer.CreateRefused(SHARD, THIRD))
    keep.host.hear(peer.DestroyReplica(SHARD, NEW))
    keep.host.hear(peer.CreateReplica(SHARD, THIRD))
    keep.host.log.sync()
    assert keep.host.replicas[SHARD].me == THIRD


def test_an_incarnation_that_was_ever_here_is_not_made_again(keep: StubNode) -> None:
    keep.quarantine.know(SHARD, Incarnation(2))
    for replica in (OLD, NEW, ReplicaId("n2/5")):
        keep.host.hear(peer.CreateReplica(SHARD, replica))
    assert keep.kinds() == []
    keep.host.hear(peer.CreateReplica(SHARD, THIRD))
    assert keep.kinds() == [ShardCreated]


def test_nothing_is_made_before_the_log_has_said_what_there_is(keep: StubNode) -> None:
    keep.hosting.is_open = False
    keep.host.hear(peer.CreateReplica(SHARD, NEW))
    assert keep.kinds() == []


def test_a_healthy_replica_is_not_pushed_out(keep: StubNode) -> None:
    keep.host.replicas[SHARD] = StubReplica(1)
    keep.host.hear(peer.CreateReplica(SHARD, NEW))
    assert keep.kinds() == []
    asks = peer.MembershipQuestion(SHARD, OLD)
    assert keep.host.sent == [(N2, peer.CreateRefused(SHARD, NEW)), (N2, asks)], "unless its time has come"


def test_a_halted_replica_gets_its_mark_with_the_creation_of_its_successor(keep: StubNode) -> None:
    halted: Any = StubReplica(1)
    keep.quarantine.on_halt(halted, "apply failed", False)
    assert keep.kinds() == [], "a restart may find it whole"
    assert keep.host.damaged_replicas == {SHARD: OLD}
    assert keep.quarantine.halted() == [halted]
    keep.host.hear(peer.CreateReplica(SHARD, NEW))
    assert keep.kinds() == [Quarantined, ShardCreated]
    keep.host.log.sync()
    keep.host.hear(peer.DestroyReplica(SHARD, OLD))
    keep.host.log.sync()
    assert halted.is_closed


def test_a_replica_that_forgot_what_it_had_acknowledged_is_marked_at_once(keep: StubNode) -> None:
    halted: Any = StubReplica(1)
    keep.quarantine.on_halt(halted, "contradicted", True)
    assert keep.kinds() == [Quarantined]
    keep.host.hear(peer.CreateReplica(SHARD, NEW))
    assert keep.kinds() == [Quarantined, ShardCreated]


def test_the_tombstone_is_for_one_incarnation_and_its_files_go_after_it(keep: StubNode) -> None:
    keep.quarantine.hold(SHARD, Incarnation(1), "rot")
    keep.quarantine.hold(SHARD, Incarnation(2), "rot again")
    keep.host.replicas[SHARD] = StubReplica(3)
    for name in ("3-1-aa", "3-1-bb", "3-2-cc", "3-3-dd", "31-1-ee"):
        keep.make_directory(name)
    assert keep.host.damaged == {SHARD: "rot again"}
    keep.host.hear(peer.DestroyReplica(SHARD, NEW))
    keep.host.hear(peer.DestroyReplica(SHARD, NEW))
    assert keep.host.log.records == [ShardDestroyed(SHARD, Incarnation(2))]
    assert len(keep.files.list("/data/tablets")) == 5
    keep.host.log.sync()
    assert keep.files.list("/data/tablets") == ["3-1-aa", "3-1-bb", "3-3-dd", "31-1-ee"]
    assert keep.host.damaged == {SHARD: "rot"}
    assert keep.host.damaged_replicas == {SHARD: OLD}
    keep.host.hear(peer.DestroyReplica(SHARD, OLD))
    keep.host.log.sync()
    assert keep.files.list("/data/tablets") == ["3-3-dd", "31-1-ee"]
    assert keep.host.damaged == {}


def test_a_replica_in_service_ends_by_the_word_for_this_very_incarnation(keep: StubNode) -> None:
    hosted = keep.host.replicas[SHARD] = StubReplica(2)
    keep.make_directory("3-2-cc")
    for other in (OLD, THIRD, ReplicaId("n2/2")):
        keep.host.hear(peer.DestroyReplica(SHARD, other))
    assert keep.kinds() == []
    assert keep.host.replicas[SHARD] is hosted
    for _ in range(2):
        keep.host.hear(peer.DestroyReplica(SHARD, NEW))
    assert keep.host.replicas == {}
    assert keep.host.log.records == [ShardDestroyed(SHARD, Incarnation(2))]
    assert keep.left == [(SHARD, N2)]
    assert list(keep.hosting.ending()) == [hosted]
    assert keep.files.list("/data/tablets") == ["3-2-cc"], "the tombstone is not durable yet"
    keep.host.log.sync()
    assert hosted.is_closed
    assert keep.files.list("/data/tablets") == []
    assert list(keep.hosting.ending()) == []


def test_a_damaged_copy_ends_where_no_successor_lives(keep: StubNode) -> None:
    keep.quarantine.hold(SHARD, Incarnation(1), "rot")
    keep.host.hear(peer.DestroyReplica(SHARD, OLD))
    assert keep.kinds() == [ShardDestroyed]


def test_a_superseded_leader_cannot_end_the_recovered_leader(keep: StubNode) -> None:
    recovered = keep.host.replicas[SHARD] = StubReplica(1003)
    recovered.led_term = 7
    keep.host.hear(peer.DestroyReplica(SHARD, recovered.me))
    assert keep.kinds() == []
    recovered.led_term = None
    keep.host.hear(peer.DestroyReplica(SHARD, recovered.me))
    assert keep.kinds() == [ShardDestroyed]


def test_all_nodes_are_notified_of_every_copy_again_and_again(keep: StubNode) -> None:
    keep.quarantine.hold(SHARD, Incarnation(1), "rot")
    keep.quarantine.hold(SHARD, Incarnation(2), "rot")
    keep.quarantine.start()
    sent = {(node, message.replica) for node, message in keep.host.sent}
    assert sent == {(node, replica) for node in (N1, N2) for replica in (OLD, NEW)}


# ---- what a restart keeps


def created(shard: int, incarnation: int, directory: str) -> ShardCreated:
    return ShardCreated(ShardId(shard), Incarnation(incarnation), directory, THREE)


def recovered_with(**more: Any) -> Recovered:
    """Shard 1 healthy, shard 2 damaged, shard 3 rebuilt once."""
    replicas = {
        (1, 1): RecoveredReplica(created=created(1, 1, "1-1-aa")),
        (2, 1): RecoveredReplica(created=created(2, 1, "2-1-aa"), quarantined="rot"),
        (3, 1): RecoveredReplica(destroyed=True),
        (3, 2): RecoveredReplica(created=created(3, 2, "3-2-aa")),
    }
    known = {(ShardId(shard), Incarnation(each)): replica for (shard, each), replica in replicas.items()}
    return Recovered(replicas=known, **more)


@pytest.mark.parametrize("is_trackless", [False, True])
def test_debris_goes_but_nothing_that_a_damaged_replica_left(keep: StubNode, is_trackless: bool) -> None:
    names = ["1-1-aa", "1-1-old", "2-1-aa", "2-1-old", "3-1-aa", "3-2-aa", "4-1-aa", "strange"]
    for name in names:
        keep.make_directory(name)
    keep.tablets.remove_debris(recovered_with(has_lost_track=is_trackless), [])
    kept = ["1-1-aa", "2-1-aa", "2-1-old", "3-2-aa"]
    # A log that has lost track of replicas cannot prove that an unknown replica never existed.
    assert keep.files.list("/data/tablets") == (kept + ["4-1-aa"] if is_trackless else kept)


def test_tablets_of_replicas_that_the_log_has_no_trace_of_are_kept(keep: StubNode) -> None:
    keep.make_directory("5-1-aa")
    keep.tablets.remove_debris(recovered_with(), [(ShardId(5), Incarnation(1))])
    assert keep.files.list("/data/tablets") == ["5-1-aa"]
    keep.tablets.remove_debris(Recovered(is_new=True), [])
    assert keep.files.list("/data/tablets") == ["5-1-aa"]


def test_the_founding_plan_does_not_miss_what_a_later_incarnation_replaced(keep: StubNode) -> None:
    plan = [ShardPlan(ShardId(shard), THREE.voters) for shard in (1, 2, 3, 6)]
    recovered = recovered_with()
    del recovered.replicas[ShardId(3), Incarnation(1)]
    assert [record.shard for record in keep.tablets.planned(plan, recovered)] == [6]
