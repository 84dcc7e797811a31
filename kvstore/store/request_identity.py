"""Session and sequence number, by which a retried write is applied exactly once (see `sessions`)."""

from __future__ import annotations

from typing import Annotated, Any, Final

import msgspec
from msgspec import Meta

from kvstore.errors import InvalidArgument
from kvstore.store.ops import Count

SESSION_BYTES_MAX: Final = 80
PRINCIPAL_BYTES_MAX: Final = 64


class RequestIdentity(msgspec.Struct, frozen=True, array_like=True):
    """Identifies a command's request. An op is identified by session, sequence and its index in the
    request."""

    session: Annotated[bytes, Meta(min_length=1, max_length=SESSION_BYTES_MAX)]
    sequence: Count
    first_index: Count = 0
    """The index of the command's first op among the request's ops for this shard."""
    acked_below: Count = 0
    """The client has the results of all lower sequences, so the shard may delete them."""
    since_ms: Count | None = None
    """The shard's replicated clock as the client knew it at its first try. More than half a session lifetime
    later, a stored result may have expired, so its absence no longer proves that the write was not applied.
    """
    body_hash: bytes | None = None
    principal: Annotated[bytes, Meta(max_length=PRINCIPAL_BYTES_MAX)] = b""
    """The user, or the client's address if there is no user. The stored results count against its share of
    the session storage."""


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


def check_identity(parts: Any) -> None:
    try:
        msgspec.convert(parts, RequestIdentity, builtin_types=(bytes,))
    except msgspec.ValidationError as error:
        raise InvalidArgument(f"identity: {error}") from None
