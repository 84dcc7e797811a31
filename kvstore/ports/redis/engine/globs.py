"""The patterns of KEYS, SCAN and PSUBSCRIBE: `*`, `?`, `[a-c]`, `[^a]`, and a backslash to escape."""

import re
from collections import Counter
from collections.abc import Callable
from functools import lru_cache
from typing import Final

from kvstore.ports.redis.engine.replies import TooLarge

PATTERN_BYTES_MAX: Final = 1024
_PREFIX: Final = re.compile(rb"[^*?\[\\]{0,128}")
"""Matches the part of a pattern before its first wildcard. It is cut at 128 bytes, because `PatternIndex`
looks a name up once for each distinct prefix length."""


class PatternIndex:
    """A set of patterns, grouped by their literal start, so that a name is compared with few of them."""

    def __init__(self) -> None:
        self._by_prefix: dict[bytes, dict[bytes, int]] = {}
        self._added_count = 0
        self._lengths: Counter[int] = Counter()
        """The number of patterns for each length of prefix."""

    def add(self, pattern: bytes) -> None:
        """Adds a pattern, which must not be in the set yet."""
        prefix = _prefix_of(pattern)
        self._by_prefix.setdefault(prefix, {})[pattern] = self._added_count
        self._added_count += 1
        self._lengths[len(prefix)] += 1

    def remove(self, pattern: bytes) -> None:
        prefix = _prefix_of(pattern)
        del self._by_prefix[prefix][pattern]
        if not self._by_prefix[prefix]:
            del self._by_prefix[prefix]
        self._lengths[len(prefix)] -= 1
        if not self._lengths[len(prefix)]:
            del self._lengths[len(prefix)]

    def candidates(self, name: bytes) -> list[bytes]:
        """Returns the patterns that may match the name, in the order in which they were added."""
        found: dict[bytes, int] = {}
        for length in self._lengths:
            found.update(self._by_prefix.get(name[:length], ()))
        return sorted(found, key=found.__getitem__)


def _prefix_of(pattern: bytes) -> bytes:
    match = _PREFIX.match(pattern)
    assert match is not None, "the prefix may be empty"
    return match[0]


@lru_cache(maxsize=256)
def matcher(pattern: bytes) -> Callable[[bytes], object]:
    """Compiles a glob that matches in `len(pattern) * len(name)` steps. Raises `TooLarge` if it is long."""
    if len(pattern) > PATTERN_BYTES_MAX:
        raise TooLarge(f"ERR the pattern has {len(pattern)} bytes, and the limit is {PATTERN_BYTES_MAX}")
    first, *others = _between_stars(pattern)
    if not others:
        return re.compile(first, re.DOTALL).fullmatch
    # The earliest match of a part between two stars is always good enough, so no backtracking is needed.
    middle = b"".join(b"(?>.*?%b)" % part for part in others[:-1] if part)
    # As in Redis, only the single star matches the empty name.
    not_empty = b"" if pattern == b"*" else b"(?=.)"
    return re.compile(b"%b%b%b.*%b" % (not_empty, first, middle, others[-1]), re.DOTALL).fullmatch


def _between_stars(pattern: bytes) -> list[bytes]:
    """Splits a glob at its stars, and translates each part into a regular expression of fixed length."""
    parts = [b""]
    at = 0
    while at < len(pattern):
        character = pattern[at : at + 1]
        at += 1
        if character == b"*":
            parts.append(b"")
        elif character == b"?":
            parts[-1] += b"."
        elif character == b"[":
            expression, at = _class(pattern, at)
            parts[-1] += expression
        else:
            if character == b"\\" and at < len(pattern):
                character = pattern[at : at + 1]
                at += 1
            parts[-1] += re.escape(character)
    return parts


def _class(pattern: bytes, at: int) -> tuple[bytes, int]:
    """Translates the `[...]` class that starts at `at`, and returns where it ends. The `]` is optional."""
    is_negated = pattern[at : at + 1] == b"^"
    at += is_negated
    ranges = b""
    while at < len(pattern) and pattern[at] != ord("]"):
        if pattern[at] == ord("\\") and at + 1 < len(pattern):
            ends, at = pattern[at + 1 : at + 2], at + 2
        elif at + 2 < len(pattern) and pattern[at + 1] == ord("-"):
            ends, at = pattern[at : at + 3 : 2], at + 3
        else:
            ends, at = pattern[at : at + 1], at + 1
        ranges += b"\\x%02x-\\x%02x" % (min(ends), max(ends))
    if not ranges:
        return b"." if is_negated else b"(?!)", at + 1
    return b"[%b%b]" % (b"^" * is_negated, ranges), at + 1
