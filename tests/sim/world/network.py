"""A seeded network: every frame may be delayed, lost, repeated or overtaken.

A *link* leads from one node to another, and may be cut, reset, refused, thin, or pass only small frames. It
has one *connection* for each lane.

Connections share a limited bandwidth equally, and queue. One that is silent, or was given a frame too
large for its link, delivers nothing until it is dialled again.
"""

from collections import Counter
from collections.abc import Callable, Iterable
from random import Random

from kvstore.base.runtime.protocols import Lane
from kvstore.types import NodeId
from kvstore.wire import peer
from kvstore.wire.link_messages import Relayed
from tests.sim.world.bottleneck import Bottleneck, Connection
from tests.sim.world.world import SimRuntime, World

type Link = tuple[NodeId, NodeId]
"""Source and target."""

type Deliver = Callable[[NodeId, Lane, bytes], None]

type Sift = Callable[[NodeId, NodeId, peer.PeerMessage], peer.PeerMessage | None]
"""A filter: maps (source, target, message) to the message that arrives, or None to drop it."""

FORWARDED_WRITES = (peer.ForwardWrite, peer.ForwardCached, peer.ForwardRedis)


class NetworkFaults:
    """Probabilities per frame and delays in seconds; the defaults are a healthy local network."""

    def __init__(self) -> None:
        self.loss = 0.0
        self.repeat = 0.0
        self.repeat_within_s = 0.01
        """Maximum delay of a duplicate."""
        self.reorder = 0.0
        self.delay_low, self.delay_high = 0.0002, 0.002


class Network:
    def __init__(self, world: World, rng: Random) -> None:
        self._world = world
        self._rng = rng
        self.faults = NetworkFaults()
        self._listeners: dict[NodeId, Deliver] = {}
        self.cut: set[Link] = set()
        """Directed links on which nothing arrives."""
        self.astray: set[Link] = set()
        """Directed links that are down because the source has a wrong address for the target, or has not
        dialled it since a reset."""
        self.closed_until: dict[Link, float] = {}
        """For each directed link that was reset: the time before which it cannot be dialled."""
        self._resets: Counter[Connection] = Counter()
        self.frame_bytes_max: dict[Link, int] = {}
        """Links that drop large packets: a larger frame makes its connection silent."""
        self.silent: dict[Connection, int] = {}
        """Connections that deliver nothing until they are closed, with the bytes that wait in each."""
        self._bottlenecks: dict[Link, Bottleneck] = {}
        self.sent_bytes: Counter[Connection] = Counter()
        """What the sources have sent, whether or not it has arrived."""
        self._carried_bytes: Counter[Connection] = Counter()
        self.stuck: set[Connection] = set()
        """Single connections that hang, while others between the same nodes do not."""
        self.delays: dict[Link, float] = {}
        """Extra delay of each directed link, in seconds."""
        self.outbox_bytes_max = 1 << 40
        """A link drops the frames that would bring its bytes in flight above this."""
        self.in_flight: Counter[Connection] = Counter()
        self.counts = {"sent": 0, "lost": 0, "repeated": 0, "reordered": 0, "cut": 0}
        self.redials: Counter[Connection] = Counter()
        """How often a source has replaced a connection by its own decision."""
        self.sift: Sift | None = None
        """Set by scripted tests that filter single messages."""
        self._last_arrival: dict[Connection, float] = {}

    def listen(self, node: NodeId, deliver: Deliver) -> None:
        self._listeners[node] = deliver

    def leave(self, node: NodeId) -> None:
        self._listeners.pop(node, None)
        for source, target, *_ in [*self.silent, *self._bottlenecks]:
            for lane in Lane if node in (source, target) else ():
                self.close(source, target, lane)

    def is_up(self, source: NodeId, target: NodeId) -> bool:
        return target in self._listeners and (source, target) not in self.astray

    def send(self, source: NodeId, target: NodeId, lane: Lane, frame: bytes) -> bool:
        link = source, target, lane
        if not self.is_up(source, target) or self.in_flight[link] + len(frame) > self.outbox_bytes_max:
            return False
        self.counts["sent"] += 1
        if self.sift is not None:
            passed = [self.sift(source, target, message) for message in peer.decode(frame)]
            frame = peer.encode([message for message in passed if message is not None])
        self._world.stir(frame)
        self.sent_bytes[link] += len(frame)
        rng, faults = self._rng, self.faults
        if self._is_cut(source, target, lane):
            self.counts["cut"] += 1
            return True
        if faults.loss and rng.random() < faults.loss:
            self.counts["lost"] += 1
            return True
        self.in_flight[link] += len(frame)
        if link in self.silent or len(frame) > self.frame_bytes_max.get((source, target), len(frame)):
            self.silent[link] = self.silent.get(link, 0) + len(frame)
        elif bottleneck := self._bottlenecks.get((source, target)):
            bottleneck.add(link, frame)
        else:
            self._carried_bytes[link] += len(frame)
            self._propagate(link, frame)
        return True

    def _propagate(self, connection: Connection, frame: bytes) -> None:
        rng, faults = self._rng, self.faults
        arrival, resets = self._arrival(*connection), self._resets.get(connection, 0)
        self._world.at(arrival, self._arrive, resets, *connection, frame)
        if faults.repeat and rng.random() < faults.repeat:
            self.counts["repeated"] += 1
            self.in_flight[connection] += len(frame)
            arrival += rng.uniform(0, faults.repeat_within_s)
            listener = self._listeners.get(connection[1])
            self._world.at(arrival, self._arrive_again, listener, resets, connection, frame)

    def throttle(self, links: Iterable[Link], mbit_s: float) -> None:
        """From now on the links share this bandwidth."""
        self._bottlenecks |= dict.fromkeys(links, Bottleneck(self._world, mbit_s, self._propagate))

    def silence(self, source: NodeId, target: NodeId, lanes: Iterable[Lane] = Lane) -> None:
        """The open connections deliver nothing more, as when a firewall has forgotten them. New ones work."""
        for lane in lanes:
            self.silent.setdefault((source, target, lane), 0)

    def carried_bytes(self, source: NodeId, target: NodeId, lane: Lane) -> int:
        """The bytes that have got through. On a thin link they grow while a frame is under way."""
        connection, bottleneck = (source, target, lane), self._bottlenecks.get((source, target))
        return self._carried_bytes[connection] + (bottleneck.passed_bytes(connection) if bottleneck else 0)

    def bytes_sent_to(self, node: NodeId) -> int:
        return sum(count for (_, target, _), count in self.sent_bytes.items() if target == node)

    def close(self, source: NodeId, target: NodeId, lane: Lane) -> None:
        """Lose what is in flight on a connection. Later frames use a new one."""
        connection = source, target, lane
        self._resets[connection] += 1
        self.in_flight[connection] -= self.silent.pop(connection, 0)
        if bottleneck := self._bottlenecks.get((source, target)):
            self.in_flight[connection] -= bottleneck.drop(connection)

    def reset(self, source: NodeId, target: NodeId, down_s: float) -> None:
        """Lose what is in flight on a link, and take it down until its source dials again."""
        link = source, target
        for lane in Lane:
            self.close(source, target, lane)
        self.astray.add(link)
        self.closed_until[link] = self._world.now + down_s

    def reconnect(self) -> None:
        """Remove all cuts, hung connections and extra delays."""
        self.cut.clear()
        self.stuck.clear()
        self.delays.clear()

    def _is_cut(self, source: NodeId, target: NodeId, lane: Lane) -> bool:
        return (source, target) in self.cut or (source, target, lane) in self.stuck

    def _arrival(self, source: NodeId, target: NodeId, lane: Lane) -> float:
        rng, faults, link = self._rng, self.faults, (source, target, lane)
        arrival = self._world.now + rng.uniform(faults.delay_low, faults.delay_high)
        if self.delays:
            arrival += self.delays.get((source, target), 0.0)
        if faults.reorder and rng.random() < faults.reorder:
            self.counts["reordered"] += 1
            return arrival + rng.uniform(0, 10 * faults.delay_high)
        arrival = max(arrival, self._last_arrival.get(link, 0.0))
        self._last_arrival[link] = arrival
        return arrival

    def inject(self, source: NodeId, target: NodeId, message: peer.PeerMessage) -> None:
        """Deliver a message that was held back, now."""
        self._deliver(source, target, Lane.CONTROL, peer.encode([message]))

    def _arrive(self, resets: int, source: NodeId, target: NodeId, lane: Lane, frame: bytes) -> None:
        self.in_flight[source, target, lane] -= len(frame)
        if resets == self._resets.get((source, target, lane), 0):
            self._deliver(source, target, lane, frame)

    def _arrive_again(
        self, listener: Deliver | None, resets: int, connection: Connection, frame: bytes
    ) -> None:
        """Deliver a duplicate, unless it could bring a forwarded write to a second process of its target.
        Only the first process remembers the write's id, and real links never repeat a frame."""
        _, target, _ = connection
        has_restarted = self._listeners.get(target) is not listener
        if _may_write_twice(frame, target, may_be_new_process=has_restarted):
            self.in_flight[connection] -= len(frame)
        else:
            self._arrive(resets, *connection, frame)

    def _deliver(self, source: NodeId, target: NodeId, lane: Lane, frame: bytes) -> None:
        if self._is_cut(source, target, lane):
            self.counts["cut"] += 1
            return
        listener = self._listeners.get(target)
        if listener is not None:
            listener(source, lane, frame)


def _may_write_twice(frame: bytes, target: NodeId, *, may_be_new_process: bool) -> bool:
    for message in peer.decode(frame):
        if isinstance(message, Relayed):
            # A relay passes each copy on to whichever process runs by then.
            may_be_new = may_be_new_process or message.target != target
            if _may_write_twice(message.frame, target, may_be_new_process=may_be_new):
                return True
        elif may_be_new_process and isinstance(message, FORWARDED_WRITES):
            return True
    return False


class SimTransport:
    """`Transport` of one node on the simulated network."""

    def __init__(self, network: Network, me: NodeId, runtime: SimRuntime) -> None:
        self._network = network
        self._me = me
        self._runtime = runtime
        self._sent_bytes: Counter[tuple[NodeId, Lane]] = Counter()

    def send(self, node: NodeId, lane: Lane, frame: bytes) -> bool:
        self._sent_bytes[node, lane] += len(frame)
        return bool(self._runtime.when_done(self._network.send, self._me, node, lane, frame))

    def room_bytes(self, node: NodeId, lane: Lane) -> int:
        return self._network.outbox_bytes_max // 4 - self._network.in_flight[self._me, node, lane]

    def is_connected(self, node: NodeId) -> bool:
        return self._network.is_up(self._me, node)

    def sent_bytes(self, node: NodeId, lane: Lane) -> int:
        return self._sent_bytes[node, lane]

    def received_bytes(self, node: NodeId, lane: Lane) -> int:
        return self._network.carried_bytes(node, self._me, lane)

    def redial(self, node: NodeId, lane: Lane) -> None:
        self._network.redials[self._me, node, lane] += 1
        self._runtime.when_done(self._network.close, self._me, node, lane)
