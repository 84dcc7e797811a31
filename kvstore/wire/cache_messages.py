"""What a node asks of the leader of a shard that holds entries of a cache in its memory."""

from typing import Annotated

import msgspec
from msgspec import Meta

Count = Annotated[int, Meta(ge=0)]


class CachedGet(msgspec.Struct, frozen=True, array_like=True, tag=1, gc=False):
    key: bytes


class CachedPut(msgspec.Struct, frozen=True, array_like=True, tag=2, gc=False):
    key: bytes
    value: bytes
    content_type: str | None = None
    ttl_ms: Annotated[int, Meta(ge=1)] | None = None
    """None: as long as the cache says."""
    if_absent: bool = False


class CachedDelete(msgspec.Struct, frozen=True, array_like=True, tag=3, gc=False):
    key: bytes


class CacheCounts(msgspec.Struct, frozen=True, array_like=True, tag=4, gc=False):
    """How full the cache is on the receiving node, and how well it does."""


CacheOp = CachedGet | CachedPut | CachedDelete | CacheCounts


class CacheIdentity(msgspec.Struct, frozen=True, array_like=True):
    """What makes a repeated request the same one (`kvstore.cache.dedup`)."""

    session: bytes
    sequence: Count
    since: Count | None
    """None: whoever repeats it answers for that."""


class CacheRequest(msgspec.Struct, frozen=True, array_like=True):
    cache: Annotated[str, Meta(max_length=1024)]
    revision: Count
    """Of the cache's document, as the sender has it: the receiver must not go by an older one."""
    ops: tuple[CacheOp, ...]
    """Carried out in this order, with nothing in between."""
    identity: CacheIdentity | None = None

    @property
    def changes(self) -> bool:
        return not all(type(op) is CachedGet or type(op) is CacheCounts for op in self.ops)

    @property
    def is_repeatable(self) -> bool:
        """Whether a second copy does no harm. A delete that comes again only makes a miss."""
        is_dated = self.identity is not None and self.identity.since is not None
        return is_dated or not any(type(op) is CachedPut for op in self.ops)
