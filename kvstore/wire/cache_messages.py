"""The requests that a node forwards to a shard's leader, which keeps the entries of caches in its memory."""

from typing import Annotated

import msgspec
from msgspec import Meta

type Count = Annotated[int, Meta(ge=0)]


class CachedGet(msgspec.Struct, frozen=True, array_like=True, tag=1, gc=False):
    key: bytes


class CachedLookup(CachedGet, frozen=True, tag=6, gc=False):
    """A get that asks for a fill token if it misses."""


class CachedPut(msgspec.Struct, frozen=True, array_like=True, tag=2, gc=False):
    key: bytes
    value: bytes
    content_type: str | None = None
    ttl_ms: Annotated[int, Meta(ge=1)] | None = None
    """None means the time to live of the cache's definition."""
    if_absent: bool = False


class CachedFill(CachedPut, frozen=True, tag=5, gc=False):
    """A put that fails if the entry may have been deleted since a miss."""

    token: bytes = b""
    """The fill token of that miss."""


class CachedDelete(msgspec.Struct, frozen=True, array_like=True, tag=3, gc=False):
    key: bytes


class CacheCounts(msgspec.Struct, frozen=True, array_like=True, tag=4, gc=False):
    """Asks for the cache's size and statistics on the receiving node."""


type EntryOp = CachedGet | CachedLookup | CachedPut | CachedFill | CachedDelete
type CacheOp = EntryOp | CacheCounts


class CacheIdentity(msgspec.Struct, frozen=True, array_like=True):
    """Identifies a put across retries (`kvstore.rules.caches.dedup`)."""

    session: bytes
    sequence: Count
    since: Count | None
    """The leader's epoch (`kvstore.rules.caches.dedup`) when the put was first sent, which shows whether the
    leader can still detect a duplicate. If None, nodes never resend the put; the client may."""


class CacheRequest(msgspec.Struct, frozen=True, array_like=True):
    cache: Annotated[str, Meta(max_length=1024)]
    revision: Count
    """The revision of the cache's document at the sender. The receiver waits a while if its own is older."""
    ops: tuple[CacheOp, ...]
    """Applied in this order, with no other request in between."""
    identity: CacheIdentity | None = None

    @property
    def changes(self) -> bool:
        return not all(isinstance(op, CachedGet) or type(op) is CacheCounts for op in self.ops)

    @property
    def is_repeatable(self) -> bool:
        """Whether applying a duplicate is harmless. A repeated delete can only cause a miss."""
        has_epoch = self.identity is not None and self.identity.since is not None
        return has_epoch or not any(isinstance(op, CachedPut) for op in self.ops)
