"""The header of every response: the ids of the cluster and of this node, a revision, and the Raft term."""

from collections.abc import Callable
from hashlib import blake2b

from kvstore.ports.etcd.api.encoding import varint
from kvstore.ports.etcd.api.messages import Message, pb
from kvstore.ports.etcd.service.space import Space
from kvstore.service.backend import Backend
from kvstore.types import NodeId, machine_of


class Headers:
    def __init__(self, backend: Backend, space: Space) -> None:
        self._space = space
        self._view = backend.view
        self._ids: tuple[int, int] | None = None
        self._term = 0
        self._encoder: Callable[[int], bytes] | None = None

    def at(self, revision: int) -> Message:
        header = pb.ResponseHeader()
        self.fill(header, revision)
        return header

    def fill(self, header: Message, revision: int) -> None:
        if self._ids is None:
            self._ids = self._id_of(b""), self.member_id(self._view.me)
        header.cluster_id, header.member_id = self._ids
        header.revision, header.raft_term = revision, self.raft_term()
        self._space.shown_revision = max(self._space.shown_revision, revision)

    def encoder(self) -> Callable[[int], bytes]:
        """Return a function that encodes a response's header for a revision. Use it in this turn only."""
        term = self.raft_term()
        if self._encoder is None:
            ids, space = self.at(0), self._space
            ids.raft_term = 0
            start, end = (
                ids.SerializeToString() + b"\x18",
                pb.ResponseHeader(raft_term=term).SerializeToString(),
            )

            def encode(revision: int) -> bytes:
                if revision > space.shown_revision:
                    space.shown_revision = revision
                header = start + varint(revision) + end
                return b"\x0a%c%b" % (len(header), header)

            self._encoder = encode
        return self._encoder

    def member_id(self, node: NodeId) -> int:
        """Return etcd's member id for a node. The cores of a machine share a port, so they get the same
        id."""
        return self._id_of(machine_of(node).encode())

    def raft_term(self) -> int:
        """The shard's term. It never falls, because Patroni takes a lower one as the sign of a stale node."""
        if (term := self._view.term_of(self._space.shard)) > self._term:
            self._term, self._encoder = term, None
        return self._term

    def _id_of(self, name: bytes) -> int:
        return int.from_bytes(blake2b(self._view.cluster_id() + name, digest_size=8).digest())
