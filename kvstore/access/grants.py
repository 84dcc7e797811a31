"""One grant, and what several allow together.

Keys that the cluster itself keeps belong to its features: no prefix of `read` or `write` covers them.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final, NamedTuple

from kvstore.errors import InvalidArgument
from kvstore.reserved import RESERVED, prefix_end

ADMIN: Final = "admin"
SCOPED: Final = ("read", "write", "lock", "cache")
"""Kinds with a prefix of keys or of names, or with the name of a cache."""
PLAIN: Final = ("limit", "experiment", "gateway", "metrics", ADMIN)

KEPT: Final = tuple(RESERVED)
_ANSWERS: Final = b"_gateway/answers/"
"""What gateways write; the rest below `_gateway/` are tokens."""
SHOWN_MAX: Final = 200


class Grant(NamedTuple):
    kind: str
    scope: str = ""

    def __str__(self) -> str:
        return f"{self.kind} {self.scope}" if self.scope else self.kind


def parse_grant(text: object, at: str = "a grant") -> Grant:
    """`read PREFIX`, `lock`, `limit` and so on. Raises: InvalidArgument."""
    if isinstance(text, str):
        kind, _, scope = text.strip("\r\n").partition(" ")
        if kind in SCOPED and (kind != "cache" or scope) and scope.isprintable():
            return Grant(kind, scope)
        if kind in PLAIN and not scope.strip():
            return Grant(kind)
    raise InvalidArgument(
        f"{at} must be one of 'read PREFIX', 'write PREFIX', 'lock PREFIX', 'cache NAME', "
        f"{', '.join(map(repr, PLAIN))}, got {text!r:.80}"
    )


class Rights:
    """What a list of grants allows. `admin` allows everything."""

    __slots__ = (
        "_caches",
        "_documents",
        "_features",
        "_kept_reads",
        "_kept_writes",
        "_locks",
        "_reads",
        "_writes",
        "is_admin",
    )

    def __init__(self, grants: Iterable[Grant]) -> None:
        scopes: dict[str, list[bytes]] = {kind: [] for kind in (*SCOPED, *PLAIN)}
        for kind, scope in grants:
            scopes[kind].append(scope.encode())
        self.is_admin = bool(scopes[ADMIN])
        everything: tuple[bytes, ...] = (b"",)
        self._reads, self._writes, self._locks = everything, everything, everything
        self._kept_reads, self._kept_writes = everything, everything
        if not self.is_admin:
            self._reads, self._writes = tuple(scopes["read"]), tuple(scopes["write"])
            self._locks = tuple(scopes["lock"])
            caches = [b"_cached/%b/" % name for name in scopes["cache"]]
            self._kept_reads = (
                *caches,
                *(kept + prefix for prefix in self._locks for kept in (b"_locks/", b"_elections/")),
                *(b"_limits/" for _ in scopes["limit"]),
                *(b"_experiments/" for _ in scopes["experiment"]),
                *(b"_gateway/" for _ in scopes["gateway"]),
            )
            self._kept_writes = (*caches, *(_ANSWERS for _ in scopes["gateway"]))
        self._documents = frozenset(b"_caches/%b" % name for name in scopes["cache"])
        """Single keys that may be read."""
        self._features = frozenset(kind for kind in PLAIN if scopes[kind])
        self._caches = frozenset(scopes["cache"])

    def may_read(self, key: bytes) -> bool:
        if key[:1] == b"_" and key.startswith(KEPT):
            return key.startswith(self._kept_reads) or key in self._documents
        return key.startswith(self._reads)

    def may_write(self, key: bytes) -> bool:
        if key[:1] == b"_" and key.startswith(KEPT):
            return key.startswith(self._kept_writes)
        return key.startswith(self._writes)

    def may_read_range(self, start: bytes, end: bytes | None) -> bool:
        """Whether the range lies within one grant; `end` None: to the last key. What of it is `hidden` must
        be left out."""
        return _holds(self._kept_reads if _kept_part(start, end) else self._reads, start, end)

    def may_write_range(self, start: bytes, end: bytes | None) -> bool:
        return _holds(self._kept_writes if _kept_part(start, end) else self._writes, start, end)

    def hidden(self, start: bytes, end: bytes | None) -> tuple[bytes, ...]:
        """How keys of an allowed range begin that are not part of what was granted, in order."""
        if self.is_admin or _kept_part(start, end):
            return ()
        return tuple(
            kept for kept in KEPT if (end is None or kept < end) and start < (prefix_end(kept) or b"")
        )

    def may_lock(self, name: bytes) -> bool:
        return name.startswith(self._locks)

    def may_cache(self, name: str) -> bool:
        return self.is_admin or name.encode() in self._caches

    def may(self, feature: str) -> bool:
        """`feature` is one of `PLAIN`."""
        return self.is_admin or feature in self._features


def _kept_part(start: bytes, end: bytes | None) -> bool:
    """Whether all of the range belongs to one feature."""
    return any(_holds((kept,), start, end) for kept in KEPT)


def _holds(prefixes: tuple[bytes, ...], start: bytes, end: bytes | None) -> bool:
    for prefix in prefixes:
        if start.startswith(prefix):
            behind = prefix_end(prefix)
            if behind is None or (end is not None and end <= behind):
                return True
    return False


def needed(kind: str, key: bytes) -> str:
    """The grant that `read` or `write` of a key needs, for people."""
    for kept, (feature, *_) in RESERVED.items():
        if key.startswith(kept):
            rest = key[len(kept) :]
            if kind == "write" and feature != "cache" and not key.startswith(_ANSWERS):
                return ADMIN
            if feature == "cache":
                return f"cache {shown(rest.partition(b'/')[0])}".rstrip()
            return f"lock {shown(rest)}".rstrip() if feature == "lock" else feature
    return f"{kind} {shown(key)}".rstrip()


def shown(key: bytes) -> str:
    text = key.decode("utf-8", "backslashreplace")
    text = "".join(each if each.isprintable() else each.encode("unicode_escape").decode() for each in text)
    return text if len(text) <= SHOWN_MAX else f"{text[:SHOWN_MAX]}..."


EVERYTHING: Final = Rights([Grant(ADMIN)])
NOTHING: Final = Rights([])
