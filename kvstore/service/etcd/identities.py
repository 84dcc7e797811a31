"""Numbers a node's writes for etcd's clients, which send no identity of their own.

An identity is a session and a sequence number. A shard applies a write that has one at most once, so the
router may send it again after a change of leader.
"""

from __future__ import annotations

import msgspec

from kvstore.service.backend import Backend
from kvstore.store.request_identity import PRINCIPAL_BYTES_MAX, RequestIdentity


class _Session(msgspec.Struct):
    next_sequence: int = 0
    acked_below: int = 0
    """The lowest sequence that is still in use, or `next_sequence`."""
    in_use: set[int] = set()


class Identities:
    """A shard forgets the sequences of a session that are more than a window behind its newest one. So when
    one write is slow, or very many are under way, further sessions are used."""

    def __init__(self, backend: Backend) -> None:
        self._fresh_bytes = backend.fresh_bytes
        self._window = backend.config.sessions.window
        self._principal = f"etcd port of {backend.view.me}".encode()[:PRINCIPAL_BYTES_MAX]
        self._sessions: dict[bytes, _Session] = {}

    def take(self) -> RequestIdentity:
        """The caller must `release` the identity when its write is answered or given up."""
        for name, session in self._sessions.items():  # noqa: B007 - used after the loop
            if session.next_sequence - session.acked_below < self._window:
                break
        else:
            name = self._fresh_bytes(16)
            session = self._sessions[name] = _Session()
        sequence = session.next_sequence
        session.next_sequence += 1
        session.in_use.add(sequence)
        return RequestIdentity(name, sequence, 0, session.acked_below, None, None, self._principal)

    def release(self, identity: RequestIdentity) -> None:
        session = self._sessions[identity.session]
        session.in_use.remove(identity.sequence)
        while session.acked_below < session.next_sequence and session.acked_below not in session.in_use:
            session.acked_below += 1
