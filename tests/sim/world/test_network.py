"""The simulated links behave like TCP connections."""

from random import Random

import pytest

from kvstore.base.runtime.protocols import Lane
from kvstore.wire import peer
from kvstore.wire.link_messages import Relayed
from tests.sim.stages.script import N1, N2, N3, SHARD
from tests.sim.world.network import Network
from tests.sim.world.world import World

MB = 1_000_000
WRITE = peer.ForwardWrite(1, SHARD, b"command", False, 1000)


def listening() -> tuple[World, Network, list[tuple[float, int]]]:
    """The list receives the time and the size of each frame that reaches N2."""
    world, arrivals = World(1), []
    network = Network(world, Random(1))
    network.listen(N2, lambda source, lane, frame: arrivals.append((round(world.now, 2), len(frame))))
    return world, network, arrivals


def test_connections_share_a_thin_link_and_each_keeps_its_order() -> None:
    world, network, arrivals = listening()
    network.throttle([(N1, N2), (N3, N2)], mbit_s=8)
    network.send(N1, N2, Lane.APPEND, bytes(2 * MB))
    network.send(N1, N2, Lane.APPEND, bytes(2))
    network.send(N3, N2, Lane.APPEND, bytes(MB))
    world.run_until(1.0)
    assert network.carried_bytes(N1, N2, Lane.APPEND) == MB // 2
    network.send(N1, N2, Lane.CONTROL, bytes(1))
    world.run_until(5.0)
    assert arrivals == [(1.0, 1), (2.0, MB), (3.0, 2 * MB), (3.0, 2)]
    assert (network.bytes_sent_to(N2), network.in_flight.total()) == (3 * MB + 3, 0)


def test_a_closed_connection_loses_its_queue() -> None:
    world, network, arrivals = listening()
    network.throttle([(N1, N2)], mbit_s=8)
    network.send(N1, N2, Lane.APPEND, bytes(2 * MB))
    network.send(N1, N2, Lane.SNAPSHOT, bytes(MB))
    world.run_until(1.0)
    network.close(N1, N2, Lane.APPEND)
    world.run_until(5.0)
    assert (arrivals, network.in_flight.total()) == ([(1.5, MB)], 0)


def test_a_large_frame_stalls_its_connection_until_it_is_closed() -> None:
    world, network, arrivals = listening()
    network.frame_bytes_max[N1, N2] = 1000
    for size in (1000, 1001, 1):
        assert network.send(N1, N2, Lane.APPEND, bytes(size))
    world.run_until(1.0)
    network.send(N1, N2, Lane.CONTROL, bytes(2))
    world.run_until(2.0)
    network.close(N1, N2, Lane.APPEND)
    network.send(N1, N2, Lane.APPEND, bytes(3))
    world.run_until(3.0)
    assert (arrivals, network.in_flight.total()) == ([(0.0, 1000), (1.0, 2), (2.0, 3)], 0)


@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize(
    ("message", "count", "count_with_restart"),
    [
        (WRITE, 2, 1),
        (Relayed(N3, N2, Lane.APPEND, peer.encode([WRITE])), 2, 1),
        (Relayed(N1, N3, Lane.APPEND, peer.encode([WRITE])), 1, 1),
        (peer.ForwardReply(1, None, {}, b""), 2, 2),
    ],
    ids=["write", "write from a relay", "write to a relay", "other message"],
)
def test_a_forwarded_write_is_repeated_only_to_the_same_process(
    message: peer.PeerMessage, count: int, count_with_restart: int, restarts: bool
) -> None:
    world, network, arrivals = listening()
    network.faults.repeat, network.faults.repeat_within_s = 1.0, 3.0
    network.send(N1, N2, Lane.APPEND, peer.encode([message]))
    world.run_until(0.01)
    assert len(arrivals) == 1
    if restarts:
        network.leave(N2)
        network.listen(N2, lambda source, lane, frame: arrivals.append((world.now, len(frame))))
    world.run_until(4.0)
    assert (len(arrivals), network.in_flight.total()) == (count_with_restart if restarts else count, 0)
