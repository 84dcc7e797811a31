"""The op that holds the effects of a group of Redis commands. `apply.py` applies it."""

from __future__ import annotations

from typing import Final

from kvstore.store.ops import BaseOp, Count, Key, Runs, Spec
from kvstore.store.request_identity import RequestIdentity
from kvstore.store.results import Ok, RevisionResult

WRITE: Final = 50
WRITE_SHRINK: Final = 51

Record = tuple[bytes, Count | None]
"""A value, and its deadline on the shard clock."""


class WriteResult(RevisionResult):
    is_void: bool
    """The op has changed nothing, and its commands must run again."""


class KeptReplies(Ok):
    """What a session holds for an identity in `Write.replies`."""

    packed: bytes


class Write(BaseOp, frozen=True, tag=WRITE):
    """Puts and deletes keys at one revision. It is void in another term, if a guarded key has changed, if a
    transaction has locked one of its keys, or if one of its identities has been used."""

    SPEC = Spec(level=2, result=WriteResult)
    term: Count
    revision: Count
    """The shard's revision at which the guards were read. While that stays, they need no check."""
    guards: dict[Key, Count]
    """The revision that each key must have; 0 if it must be absent."""
    writes: dict[Key, Record | None]
    """None deletes the key. Being a map, this cannot name a key twice."""
    replies: list[tuple[RequestIdentity, bytes]]
    """Each is stored whole, whatever the limits of sessions: it may hold a value that the op deletes."""
    keeps: list[Key] = []
    """The written keys that keep their lease and content type. Only ordinary keys have those."""

    def problem(self) -> str | None:
        requests = {(identity.session, identity.sequence) for identity, _ in self.replies}
        return None if len(requests) == len(self.replies) else "it has an identity twice"


class WriteShrink(Write, frozen=True, tag=WRITE_SHRINK):
    """A `Write` that lets go of more data than it adds, which a full disk accepts."""

    SPEC = Spec(level=2, result=WriteResult, runs=Runs.ON_FULL_DISK)
