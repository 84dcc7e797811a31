"""The shape of a cluster: its nodes with their zones, hosts and weights, and the way in for its clients."""

from random import Random
from typing import NamedTuple

from msgspec.structs import replace

from tests.sim.world.cluster import SimCluster
from tests.sim.world.world import World

NODE_COUNTS = (1, 2, 3, 3, 3, 4, 4, 5, 5, 5, 6, 7, 8, 9)


class Place(NamedTuple):
    zone: str
    host: str
    weight: float


class Shape(NamedTuple):
    node_count: int
    replication: int
    places: tuple[Place, ...] = ()
    """One for each node. Without them, the nodes are equal, and each has a host of its own."""
    is_behind_balancer: bool = False

    @classmethod
    def plain(cls, node_count: int) -> Shape:
        return cls(node_count, min(node_count, 3))

    @classmethod
    def drawn(cls, rng: Random, node_count: int | None = None) -> Shape:
        """Runs have few shards, so in the larger shapes some nodes have no replica."""
        count = node_count or rng.choice(NODE_COUNTS)
        replication = rng.choice([each for each in (1, 3, 3, 3, 3, 3, 5, 5) if each <= count])
        zones = rng.choice(([""], "ab", "abc", "abc", "abc", "abcd"))
        sharing, weights = rng.choice((0.0, 0.0, 0.35)), rng.choice(((1,), (1, 1, 2, 4)))
        places: list[Place] = []
        for number in range(count):
            zone, host = zones[number] if number < len(zones) else rng.choice(zones), f"h{number + 1}"
            if places and rng.random() < sharing:
                zone, host, _ = rng.choice(places)
            places.append(Place(zone, host, rng.choice(weights)))
        return cls(count, replication, tuple(places), rng.random() < 0.3)

    def build(self, world: World, shards: int, history_revisions: int = 100_000) -> SimCluster:
        cluster = SimCluster(world, self.node_count, shards, self.replication, history_revisions)
        cluster.is_behind_balancer = self.is_behind_balancer
        if self.places:
            world.note(str(self))
            pairs = zip(cluster.config.nodes, self.places, strict=True)
            nodes = tuple(replace(node, **place._asdict()) for node, place in pairs)
            cluster.config = replace(cluster.config, nodes=nodes)
            cluster.count(f"shape: {self.node_count} nodes")
            cluster.count(f"shape: replication {self.replication}")
        return cluster
