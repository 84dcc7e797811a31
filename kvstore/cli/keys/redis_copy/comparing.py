"""Compares two databases after a copy, a page of keys at a time."""

import time
from collections.abc import Iterable, Iterator

from kvstore.cli.keys.comparison import Differences
from kvstore.cli.keys.redis_copy import elements
from kvstore.cli.keys.redis_copy.connection import Error
from kvstore.cli.keys.redis_copy.copying import Copier
from kvstore.cli.keys.redis_copy.elements import ABSENT, Changed, Element, Key, LeftOut
from kvstore.cli.keys.redis_copy.source import Readable, names_of
from kvstore.cli.progress import Progress

TOLERANCE_MS = 2000
"""A key's expiry times in the source and the target may differ by this much, plus the time that passed
between reading the two."""


class Comparer:
    def __init__(self, copier: Copier) -> None:
        self._copier = copier
        self._source = copier.source
        self._target = copier.target

    def run(self, differences: Differences, progress: Progress) -> None:
        for names in names_of(self._target):
            for name in self._surplus(names):
                differences.add_surplus(name)
        for names in names_of(self._source):
            copied = [name for name in names if hash(name) not in self._copier.left_out_hashes]
            small, others = elements.sort_by_size(self._source, copied)
            for keys in small:
                others += self._doubtful(keys)
            for name in others:
                if reason := self._difference(name):
                    differences.add_missed(name, reason)
            progress.add(len(copied), 0)

    def prune(self, names: list[bytes]) -> int:
        """Deletes those of the keys that the source still lacks, and returns their number."""
        absent = self._absent_at_source(names)
        self._target.retrying(self._target.delete, absent)
        return len(absent)

    def _absent_at_source(self, names: list[bytes]) -> list[bytes]:
        replies = self._source.exchange([[b"EXISTS", name] for name in names])
        return [name for name, reply in zip(names, replies, strict=True) if reply == 0]

    def _surplus(self, names: list[bytes]) -> list[bytes]:
        """Returns the keys that only the target has, except those that are about to expire there too."""
        absent = self._absent_at_source(names)
        ttls = self._target.exchange([[b"PTTL", name] for name in absent])
        return [name for name, ttl_ms in zip(absent, ttls, strict=True) if not _is_ending(ttl_ms)]

    def _doubtful(self, keys: list[Key]) -> Iterator[bytes]:
        """Compares small keys with one pipeline to each side, and yields those that may differ."""
        began_at = time.monotonic()
        originals, copies = (elements.read_whole(side, keys) for side in (self._source, self._target))
        tolerance_ms = _tolerance_ms(began_at)
        for key in keys:
            original, copy = originals.get(key), copies.get(key)
            if not (
                original
                and copy
                and _are_near(original.ttl_ms, copy.ttl_ms, tolerance_ms)
                and _are_equal(key.kind, original.elements, copy.elements)
            ):
                yield key.name

    def _difference(self, name: bytes) -> str | None:
        try:
            reason = self._content_difference(name) or self._deadline_difference(name)
        except Changed:
            reason = "it changed while it was compared"
        except LeftOut as error:
            reason = f"it cannot be compared: {error}"
        return None if reason and _is_ending(*self._source.exchange([[b"PTTL", name]])) else reason

    def _content_difference(self, name: bytes) -> str | None:
        sides: tuple[Readable, ...] = self._source, self._target
        kind, copied_kind = (elements.ask(side, b"TYPE", name) for side in sides)
        if copied_kind == b"none":
            return "the target lacks it"
        if kind != copied_kind:
            return "its type differs"
        is_equal = _are_equal(kind, *(elements.reader(side, kind, name)() for side in sides))
        return None if is_equal else "its value differs"

    def _deadline_difference(self, name: bytes, *, may_correct: bool = True) -> str | None:
        began_at = time.monotonic()
        ttl_ms, copied_ms = (elements.ask(side, b"PTTL", name) for side in (self._source, self._target))
        if _are_near(ttl_ms, copied_ms, _tolerance_ms(began_at)):
            return None
        if may_correct and 0 < ttl_ms < copied_ms:
            # Correct the copy's TTL. A TTL counts from its write, so if that was delayed, for example by an
            # election, the copy would expire too late.
            self._target.exchange([[b"PEXPIRE", name, b"%d" % ttl_ms]])
            return self._deadline_difference(name, may_correct=False)
        return "its deadline differs"


def _are_equal(kind: bytes, original: Iterable[Element], copy: Iterable[Element]) -> bool:
    return original == copy or _digest(kind, original) == _digest(kind, copy)


def _digest(kind: bytes, found: Iterable[Element]) -> int:
    return sum(elements.fingerprint(kind, *each) for each in enumerate(found))


def _tolerance_ms(began_at: float) -> float:
    return TOLERANCE_MS + 1000 * (time.monotonic() - began_at)


def _are_near(ttl_ms: int, other_ms: int, tolerance_ms: float) -> bool:
    return ttl_ms == other_ms or (min(ttl_ms, other_ms) >= 0 and abs(ttl_ms - other_ms) <= tolerance_ms)


def _is_ending(ttl_ms: int | Error) -> bool:
    return isinstance(ttl_ms, int) and (ttl_ms == ABSENT or 0 <= ttl_ms <= TOLERANCE_MS)
