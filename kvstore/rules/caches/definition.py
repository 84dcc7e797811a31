"""Parses the document that defines a cache in the memory of the nodes."""

from collections.abc import Mapping
from typing import Any, Final

import msgspec

from kvstore.rules.caches.entries import POLICIES
from kvstore.rules.documents import field_error, refuse
from kvstore.units import UNIT_BYTES, UNIT_MS, bytes_of, duration_ms, with_unit

TTL_MS_MAX: Final = 3650 * 86_400_000
CAPACITY_MIN: Final = 1024
CAPACITY_MAX: Final = 1 << 50


class CacheDefinition(msgspec.Struct, frozen=True):
    capacity: int
    """The bytes that the cache may use on each node."""
    policy: str
    ttl_ms: int | None
    """The time to live of entries that are put without one."""


def parse_definition(document: Any, at: str = "") -> CacheDefinition:
    """Validates a cache's document. `at` is put before field names in errors. Raises: InvalidArgument."""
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
    return CacheDefinition(
        _bytes(document.get("capacity"), f"{at}capacity"),
        policy,
        None if ttl is None else duration_ms(str(ttl), f"{at}ttl", 1, TTL_MS_MAX),
    )


def document_of(definition: CacheDefinition) -> dict[str, Any]:
    """The definition as it is stored and shown. `parse_definition` reads it back."""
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
