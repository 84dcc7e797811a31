"""Operations on entries of caches that the nodes keep in memory (`/v1/caches/{name}/{key}`).

They are routed, retried and sent together as those on keys are. What differs is the date of a write: a cache
has dates of its own, one for each term of the shard's leader, see `ApiCall.uses_leader_epoch`.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, TypeVar
from urllib.parse import quote

from kvstore.client import arguments, codec
from kvstore.client.exchange import Reply
from kvstore.client.op import Operation
from kvstore.client.plan import ApiCall, Kind
from kvstore.reserved import CACHED

if TYPE_CHECKING:
    from kvstore.client.arguments import Duration

T = TypeVar("T")


class CachedOperation(Operation[T]):
    """`key` is what it is routed by: the key that the entry would have in a replicated cache."""

    __slots__ = ("path",)

    uses_leader_epoch = True

    def __init__(self, cache: str, name: str, key: str | bytes, fields: dict[str, Any]) -> None:
        super().__init__(name, key, fields)
        self.path = f"/v1/caches/{cache}"
        self.key = CACHED + f"{cache}/".encode() + self.key

    def as_call(self) -> ApiCall[T]:
        key: bytes = self.fields["key"]
        # As `codec.key_path`: proxies would fold a path that ends in dots.
        path = f"{self.path}/{quote(key, safe='') if key.strip(b'.') else '%2E' * len(key)}"
        return ApiCall(
            Kind.WRITE if self.is_write else Kind.READ,
            self.name.upper(),
            codec.query(path, ttl=self.fields.get("ttl")),
            self.decode,
            self.fields.get("value", b""),
            self._headers(),
            key=self.key,
            absent=() if self.is_write else codec.KEY_ABSENT,
            uses_leader_epoch=True,
        )

    def decode(self, reply: Reply) -> Any:
        if self.is_write:
            return super().decode(reply)
        return None if reply.status == 404 else reply.body

    def result(self, fields: dict[str, Any], *, replayed: bool = False) -> Any:
        if self.name == "get":
            return codec.octets(fields, "value")
        if self.name == "put":
            return bool(fields.get("kept"))
        return codec.integer(fields, "deleted") > 0


def get(cache: str, key: str | bytes) -> Operation[bytes | None]:
    """The value of an entry, None if it is not there."""
    return CachedOperation(cache, "get", key, {})


def put(
    cache: str, key: str | bytes, value: str | bytes, ttl: Duration | None = None, *, if_absent: bool = False
) -> Operation[bool]:
    """Whether it is kept: a value may be too large. `if_absent` raises Conflict if there is an entry."""
    fields: dict[str, Any] = {"value": codec.value_bytes(value)}
    if ttl is not None:
        fields["ttl"] = codec.milliseconds(arguments.seconds(ttl, "ttl"))
    if if_absent:
        fields["if_absent"] = True
    return CachedOperation(cache, "put", key, fields)


def delete(cache: str, key: str | bytes) -> Operation[bool]:
    """Whether it was there."""
    return CachedOperation(cache, "delete", key, {})
