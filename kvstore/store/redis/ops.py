"""The ops that hold the effects of a group of Redis commands, and the expiry that sends key events."""

from __future__ import annotations

from typing import Final

from kvstore.store.kv.ops import Expire
from kvstore.store.ops import BaseOp, Count, Key, Runs, Spec
from kvstore.store.request_identity import RequestIdentity
from kvstore.store.results import Ok, RevisionResult

WRITE: Final = 50
WRITE_SHRINK: Final = 51
EXPIRE_AND_NOTIFY: Final = 103

Record = tuple[bytes, Count | None]
"""A value, and its deadline on the shard clock."""


class WriteResult(RevisionResult):
    is_void: bool
    """True if the op changed nothing because of a conflict, so that its commands must run again."""


class KeptReplies(Ok):
    """The replies that a session stores for one request, so that a retry gets the same answer."""

    packed: bytes


class Write(BaseOp[WriteResult], frozen=True, tag=WRITE):
    """Puts and deletes keys at one revision. It has no effect if the Raft term or a key in `guards` has
    changed, if a transaction has locked one of its keys, or if one of its requests was already applied."""

    SPEC = Spec(level=2)
    term: Count
    revision: Count
    """The shard's revision when `guards` were read. If it is unchanged, they need not be checked."""
    guards: dict[Key, Count]
    """For each key that the commands read, the revision that it must still have, or 0 if it must be
    absent."""
    writes: dict[Key, Record | None]
    """The new record of each key, or None to delete the key."""
    replies: list[tuple[RequestIdentity, bytes]]
    """Each request's replies. They are stored whatever their size, as they may hold a value just popped."""
    keeps: list[Key] = []
    """These written keys keep their lease and content type, which only the native database's keys have."""

    def problem(self) -> str | None:
        requests = {(identity.session, identity.sequence) for identity, _ in self.replies}
        return None if len(requests) == len(self.replies) else "it has an identity twice"


class WriteShrink(Write, frozen=True, tag=WRITE_SHRINK):
    """A `Write` that deletes more data than it adds. It is accepted even when the disk is full."""

    SPEC = Spec(level=2, runs=Runs.ON_FULL_DISK)


class ExpireAndNotify(Expire, frozen=True, tag=EXPIRE_AND_NOTIFY):
    """An `Expire` that also publishes the event `expired`, in the databases whose setting asks for it."""

    SPEC = Spec(level=3, runs=Runs.ALWAYS)
