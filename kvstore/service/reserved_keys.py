"""Keys that have routes of their own: only through those are they written. Anybody may read them."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final, NamedTuple

from kvstore.errors import InvalidArgument, Unsupported

LOCKS: Final = b"_locks/"
ELECTIONS: Final = b"_elections/"


class _Owner(NamedTuple):
    routes: str
    what: str
    level: int
    """The feature level from which on they are reserved."""


_OWNERS: Final = {
    ELECTIONS: _Owner("/v1/elections", "show who holds an office", 0),
    LOCKS: _Owner("/v1/locks", "show who holds a lock", 0),
    b"_caches/": _Owner("/v1/caches", "describe caches", 1),
    b"_experiments/": _Owner("/v1/experiments", "describe experiments", 1),
    b"_limits/": _Owner("/v1/limits/policies", "describe rate limits", 1),
}


def check_writable(key: bytes, level: int, where: str = "the key") -> None:
    """Refuse to write a key that is reserved at this feature level.

    Raises: InvalidArgument.
    """
    if key[:1] == b"_":
        for prefix, owner in _OWNERS.items():
            if key.startswith(prefix) and owner.level <= level:
                raise InvalidArgument(
                    f"{where} begins with {prefix.decode()!r}: such keys {owner.what}, "
                    f"and are written through {owner.routes} only",
                    reserved=prefix.decode(),
                )


def writable_parts(
    start: bytes, end: bytes | None, level: int, hidden: Iterable[bytes] = ()
) -> list[tuple[bytes, bytes | None]]:
    """What of the range [start, end) is neither reserved nor below one of the `hidden` prefixes, in order;
    `end` None: to the last key."""
    parts: list[tuple[bytes, bytes | None]] = []
    for low in sorted({*hidden, *(prefix for prefix, owner in _OWNERS.items() if owner.level <= level)}):
        high = low[:-1] + bytes((low[-1] + 1,))
        until = low if end is None else min(low, end)
        if start < until:
            parts.append((start, until))
        start = max(start, high)
    if end is None or start < end:
        parts.append((start, end))
    return parts


def check_level(level: int, what: str = "rate limits") -> None:
    """Raises: Unsupported, while the keys of documents are not reserved yet."""
    if level < _OWNERS[b"_limits/"].level:
        raise Unsupported(
            f"{what} need a later feature level than the cluster's, {level}: once all nodes are "
            "renewed, run `kvctl cluster upgrade`"
        )
