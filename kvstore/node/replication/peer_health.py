"""What the other members of a replica's shard report of damage and disputes (`scrub/notices.py`)."""

from collections.abc import Container

from kvstore.types import ReplicaId


class PeerHealth:
    __slots__ = ("damaged", "disputed")

    def __init__(self) -> None:
        self.damaged: dict[ReplicaId, int] = {}
        """The members that report damage, with the tick of their latest notice."""
        self.disputed: dict[ReplicaId, int] = {}
        """The same for those that report a dispute, and no damage."""

    def note_damaged(self, peer: ReplicaId, tick: int) -> None:
        self.damaged[peer] = tick
        self.disputed.pop(peer, None)

    def note_disputed(self, peer: ReplicaId, tick: int) -> None:
        self.disputed[peer] = tick

    def expire(self, before_tick: int, members: Container[ReplicaId]) -> None:
        """Forget older notices, and those of replicas that are no longer members."""
        for peers in (self.damaged, self.disputed):
            for peer, tick in list(peers.items()):
                if tick < before_tick or peer not in members:
                    del peers[peer]
