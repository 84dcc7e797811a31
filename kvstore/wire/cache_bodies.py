"""The document of a cache, and the bodies of requests to it."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

import msgspec

from kvstore.cache.entries import POLICIES
from kvstore.documents import field_error, refuse
from kvstore.units import UNIT_BYTES, UNIT_MS, bytes_of, duration_ms, with_unit
from kvstore.wire.api import HeaderLookup
from kvstore.wire.bodies import decoded, is_msgpack

TTL_MS_MAX: Final = 3650 * 86_400_000
CAPACITY_MIN: Final = 1024
CAPACITY_MAX: Final = 1 << 50


class Definition(msgspec.Struct, frozen=True):
    """What a cache may keep on each node."""

    capacity: int
    """Bytes."""
    policy: str
    ttl_ms: int | None
    """Of entries that come without one of their own."""


def parse_definition(document: Any, at: str = "") -> Definition:
    """`at` stands before the names of fields in errors. Raises InvalidArgument."""
    if not isinstance(document, Mapping):
        refuse(at.rstrip(".") or "the cache", "fields like capacity", document)
    for name in document:
        if name not in ("capacity", "policy", "ttl"):
            raise field_error(f"{at}{name}", " is unknown; known: capacity, policy, ttl")
    policy, ttl = document.get("policy", "lru"), document.get("ttl")
    if not isinstance(policy, str) or policy not in POLICIES:
        refuse(f"{at}policy", f"one of {', '.join(POLICIES)}", policy)
    if ttl is not None and (isinstance(ttl, bool) or not isinstance(ttl, str | int | float)):
        refuse(f"{at}ttl", 'a duration like "10m"', ttl)
    return Definition(
        _bytes(document.get("capacity"), f"{at}capacity"),
        policy,
        None if ttl is None else duration_ms(str(ttl), f"{at}ttl", 1, TTL_MS_MAX),
    )


def document_of(definition: Definition) -> dict[str, Any]:
    """The design as it is stored and shown. `parse_definition` reads it back."""
    document = {"capacity": with_unit(definition.capacity, UNIT_BYTES), "policy": definition.policy}
    if definition.ttl_ms is not None:
        document["ttl"] = with_unit(definition.ttl_ms, UNIT_MS)
    return document


def _bytes(given: Any, field: str) -> int:
    if isinstance(given, float) and given.is_integer():
        given = int(given)
    count = bytes_of(str(given)) if type(given) in (int, str) else None
    if count is None or not CAPACITY_MIN <= count <= CAPACITY_MAX:
        refuse(field, 'bytes, or a size like "64MiB", of at least 1KiB', given)
    return count


# --- batches ---------------------------------------------------------------------------------------


class _JsonKey(msgspec.Struct, forbid_unknown_fields=True, tag_field="op", gc=False):
    key: str | None = None
    key_b64: bytes | None = None


class JsonGet(_JsonKey, tag="get"):
    pass


class JsonDelete(_JsonKey, tag="delete"):
    pass


class JsonPut(_JsonKey, tag="put"):
    value: str | None = None
    value_b64: bytes | None = None
    content_type: str | None = None
    ttl: str | int | float | None = None
    if_absent: bool = False


class _PackedKey(msgspec.Struct, forbid_unknown_fields=True, tag_field="op", gc=False):
    """In MessagePack bytes may come as they are, see `bodies`."""

    key: Any = None
    key_b64: Any = None


class PackedGet(_PackedKey, tag="get"):
    pass


class PackedDelete(_PackedKey, tag="delete"):
    pass


class PackedPut(_PackedKey, tag="put"):
    value: Any = None
    value_b64: Any = None
    content_type: str | None = None
    ttl: str | int | float | None = None
    if_absent: bool = False


class JsonOps(msgspec.Struct, forbid_unknown_fields=True):
    ops: list[JsonGet | JsonDelete | JsonPut]


class PackedOps(msgspec.Struct, forbid_unknown_fields=True):
    ops: list[PackedGet | PackedDelete | PackedPut]


GETS: Final = (JsonGet, PackedGet)
DELETES: Final = (JsonDelete, PackedDelete)

_json_ops = msgspec.json.Decoder(JsonOps)
_packed_ops = msgspec.msgpack.Decoder(PackedOps)


def ops_body(headers: HeaderLookup, body: bytes) -> list[Any]:
    decoder: Any = _packed_ops if is_msgpack(headers) else _json_ops
    found: JsonOps | PackedOps = decoded(decoder, body, 'an object with a list "ops"')
    return [*found.ops]
