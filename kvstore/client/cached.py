"""Operations on the caches that nodes keep in memory (`/v1/caches/{name}/{key}`).

They are routed, retried and coalesced like operations on keys. But a cache is lost when its shard's leader
changes, so its writes carry the leader's epoch (see `ApiCall.uses_leader_epoch`).
"""

from typing import TYPE_CHECKING, Any

from kvstore.client import arguments
from kvstore.client.op import Operation
from kvstore.client.transport import codec
from kvstore.client.transport.exchange import Reply
from kvstore.client.transport.plan import ApiCall, Kind
from kvstore.reserved import CACHED

if TYPE_CHECKING:
    from kvstore.client.arguments import Duration


_WANTS_TOKEN = (("KV-Fill", "1"),)


class CachedOperation[T](Operation[T]):
    """An operation on a cache entry. It is routed to the shard that would hold the entry if the cache were
    stored as ordinary keys."""

    __slots__ = ("path",)

    batch_headers = _WANTS_TOKEN
    uses_leader_epoch = True

    def __init__(self, cache: str, name: str, key: str | bytes, fields: dict[str, Any]) -> None:
        super().__init__(name, key, fields)
        self.path = f"/v1/caches/{cache}"
        self.key = CACHED + f"{cache}/".encode() + self.key

    def as_call(self) -> ApiCall[T]:
        path = f"{self.path}/{codec.path_segment(self.fields['key'])}"
        return ApiCall(
            Kind.WRITE if self.is_write else Kind.READ,
            self.name.upper(),
            codec.query(path, ttl=self.fields.get("ttl"), fill_token=self.fields.get("fill_token")),
            self.decode,
            self.fields.get("value", b""),
            self._headers() if self.is_write else _WANTS_TOKEN,
            key=self.key,
            absent=() if self.is_write else codec.KEY_ABSENT,
            uses_leader_epoch=True,
        )

    def decode(self, reply: Reply) -> Any:
        if self.is_write:
            return super().decode(reply)
        return self._missed(codec.document(reply)) if reply.status == 404 else reply.body

    def _missed(self, fields: dict[str, Any]) -> str | None:
        token = fields.get("fill_token")
        return token if isinstance(token, str) else None

    def result(self, fields: dict[str, Any], *, replayed: bool = False) -> Any:
        if self.name == "get":
            return codec.octets(fields, "value")
        if self.name == "put":
            return bool(fields.get("kept"))
        return codec.integer(fields, "deleted") > 0


def get(cache: str, key: str | bytes) -> Operation[bytes | str | None]:
    """Build a get, whose result is the entry's value. That of a miss is its fill token, as text."""
    return CachedOperation(cache, "get", key, {})


def put(
    cache: str,
    key: str | bytes,
    value: str | bytes,
    ttl: Duration | None = None,
    *,
    if_absent: bool = False,
    fill_token: str | None = None,
) -> Operation[bool]:
    """Build a put, whose result is False if the value was too large to keep. With `if_absent`, the put raises
    Conflict if the entry exists; with `fill_token`, also if it may have been deleted since that miss."""
    fields: dict[str, Any] = {"value": codec.value_bytes(value)}
    if ttl is not None:
        fields["ttl"] = codec.milliseconds(arguments.seconds(ttl, "ttl"))
    if if_absent:
        fields["if_absent"] = True
    if fill_token is not None:
        fields["fill_token"] = fill_token
    return CachedOperation(cache, "put", key, fields)


def delete(cache: str, key: str | bytes) -> Operation[bool]:
    """Build a delete, whose result is whether the entry existed."""
    return CachedOperation(cache, "delete", key, {})
