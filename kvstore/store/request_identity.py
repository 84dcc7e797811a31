"""Session and sequence number, by which a retried write is applied exactly once (see `sessions`)."""

from collections.abc import Sequence
from functools import lru_cache
from hashlib import blake2b
from itertools import pairwise
from typing import Annotated, Any, Final

import msgspec
from msgspec import Meta

from kvstore.errors import InvalidArgument
from kvstore.store.ops import Count

SESSION_BYTES_MAX: Final = 80
PRINCIPAL_BYTES_MAX: Final = 64
REDIS_PRINCIPAL: Final = b"the Redis port"
"""Its results are stored whatever the caps say, so they do not count against the cap of the others."""
BORROWER: Final = b"+"
"""The first byte of a principal whose sessions may exceed its share while there is room. Only stored commands
and sessions have it. It travels in the command, so that all replicas apply an entry alike."""
NAMED: Final = b"="
"""Like `BORROWER`, for a principal that may also use the reserve when the room for sessions is full. Its name
follows as text."""


class RequestIdentity(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """Identifies a command's request. An op is identified by session, sequence and its index in the
    request."""

    session: Annotated[bytes, Meta(min_length=1, max_length=SESSION_BYTES_MAX)]
    sequence: Count
    indexes: Count | list[Count] = 0
    """The indexes of the command's ops among the request's ops for their founding shard: only the first
    if they are consecutive. Only the children of a split shard are sent a list."""
    acked_below: Count = 0
    """The client has the results of all lower sequences, so the shard may delete them."""
    since_ms: Count | None = None
    """The shard's replicated clock as the client knew it at its first try. More than half a session lifetime
    later, a stored result may have expired, so its absence no longer proves that the write was not applied.
    """
    body_hash: bytes | None = None
    principal: Annotated[bytes, Meta(max_length=PRINCIPAL_BYTES_MAX)] = b""
    """The caller against whose share of the session storage the stored results count."""

    def numbered(self, indexes: Sequence[int]) -> RequestIdentity:
        """Returns the identity for a command whose ops have these indexes, which must ascend."""
        first = indexes[0]
        packed = first if indexes[-1] - first == len(indexes) - 1 else list(indexes)
        return self if packed == self.indexes else msgspec.structs.replace(self, indexes=packed)

    def indexes_of(self, op_count: int) -> Sequence[int]:
        indexes = self.indexes
        return range(indexes, indexes + op_count) if isinstance(indexes, int) else indexes


class TxnIdentity(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """Identifies a transaction over several shards. It is a single op in each shard, so it needs no index."""

    session: bytes
    sequence: int
    acked_below: int
    since_ms: int | None
    body_hash: bytes | None
    principal: bytes

    @classmethod
    def of(cls, identity: RequestIdentity) -> TxnIdentity:
        return cls(
            identity.session,
            identity.sequence,
            identity.acked_below,
            identity.since_ms,
            identity.body_hash,
            identity.principal,
        )


@lru_cache(1024)
def named(caller: str) -> bytes:
    """The principal of a caller. The end of a long name is replaced by a hash."""
    whole = NAMED + caller.encode(errors="replace")
    if len(whole) <= PRINCIPAL_BYTES_MAX:
        return whole
    end = b"~" + blake2b(whole, digest_size=6).hexdigest().encode()
    return whole[: PRINCIPAL_BYTES_MAX - len(end)] + end


def name_of(principal: bytes) -> str:
    name = b"" if principal.startswith(BORROWER) else principal.removeprefix(NAMED)
    return name.decode(errors="replace") or "an unnamed caller"


def check_identity(parts: Any, op_count: int) -> None:
    try:
        indexes = msgspec.convert(parts, RequestIdentity, builtin_types=(bytes,)).indexes
    except msgspec.ValidationError as error:
        raise InvalidArgument(f"identity: {error}") from None
    if isinstance(indexes, list) and (len(indexes) != op_count or any(a >= b for a, b in pairwise(indexes))):
        raise InvalidArgument(f"identity: expected {op_count} ascending indexes, one for each op")
