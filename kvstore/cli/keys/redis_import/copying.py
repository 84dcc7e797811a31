"""Copies keys so that each appears whole or not at all, and so that every step can be repeated.

Small keys are read by one command and replaced by one transaction, many in a pipeline. A stream or a large
collection is built under a temporary name that expires, and is renamed if a second reading equals the first.
"""

from __future__ import annotations

import time
from collections.abc import Iterable, Iterator
from typing import NamedTuple, TypeVar

from kvstore.cli import output
from kvstore.cli.keys.redis_import import elements
from kvstore.cli.keys.redis_import.connection import Error, Unavailable, Words
from kvstore.cli.keys.redis_import.elements import ELEMENTS_AT_ONCE, KINDS, Changed, Element, LeftOut
from kvstore.cli.keys.redis_import.source import Source
from kvstore.cli.keys.redis_import.target import TEMPORARY_MS, Target, temporary_name
from kvstore.cli.progress import Progress

COPIES_MAX = 3
"""A key that changes during each of this many attempts is left out."""
LISTED_MAX = 1000
"""Keys that were left out are all named on stderr, but only this many in the result."""
_BYTES_AT_ONCE = 1 << 20
_GUESSED_ELEMENT_BYTES = 256
_WORD_BYTES = 32
"""What a word adds to a write, beside its length."""

_Item = TypeVar("_Item")


class _Key(NamedTuple):
    name: bytes
    kind: bytes


class Copier:
    def __init__(self, source: Source, target: Target, progress: Progress) -> None:
        self._source = source
        self._target = target
        self._progress = progress
        self.vanished_count = 0
        """Keys that the source listed, and no longer had when their turn came."""
        self.left_out_count = 0
        self.left_out: list[dict[str, str]] = []
        self.left_out_hashes: set[int] = set()
        """The `hash` of each name that was left out. The names themselves may be very long."""

    def copy(self, names: list[bytes]) -> None:
        small, others = self._sort(names)
        for keys in _batches(small, _BYTES_AT_ONCE):
            others += self._target.retrying(self._copy_small, keys)
        for name in others:
            try:
                self._copy_alone(name)
            except LeftOut as error:
                self.left_out_count += 1
                self.left_out_hashes.add(hash(name))
                if len(self.left_out) < LISTED_MAX:
                    self.left_out.append(output.named_bytes("key", name) | {"reason": str(error)})
                self._progress.say(f"key {output.printable(name, 200)}: {error}")

    def _sort(self, names: list[bytes]) -> tuple[list[tuple[_Key, int]], list[bytes]]:
        """Returns the small keys with their likely size, and the names of the others."""
        kinds = self._source.exchange([[b"TYPE", name] for name in names])
        keys = [key for key in map(_Key, names, kinds) if key.kind in KINDS]
        lengths = self._source.exchange([[KINDS[key.kind].length, key.name] for key in keys])
        small = {}
        for key, length in zip(keys, lengths, strict=True):
            is_string = key.kind == b"string"
            if isinstance(length, int) and length <= (_BYTES_AT_ONCE if is_string else ELEMENTS_AT_ONCE):
                small[key.name] = key, length if is_string else length * _GUESSED_ELEMENT_BYTES
        return list(small.values()), [name for name in names if name not in small]

    def _copy_small(self, keys: list[_Key]) -> list[bytes]:
        """Returns the names of the keys that turned out not to be so simple."""
        reads: list[Words] = []
        for name, kind in keys:
            verb, *arguments = KINDS[kind].whole
            reads += [verb, name, *arguments], [b"PTTL", name]
        replies = self._source.exchange(reads)
        sizes, transactions = dict[bytes, int](), list[list[Words]]()
        for key, reply, ttl_ms in zip(keys, replies[::2], replies[1::2], strict=True):
            if isinstance(reply, Error) or isinstance(ttl_ms, Error) or ttl_ms == -2:
                continue
            if found := elements.of_reply(key.kind, reply):
                sizes[key.name] = sum(len(word) for each in found for word in each)
                transactions.append(_replacement(key, found, ttl_ms))
        for name, result in zip(list(sizes), self._target.run(transactions), strict=True):
            if isinstance(result, Error):
                del sizes[name]
        self._progress.add(len(sizes), sum(sizes.values()))
        return [key.name for key in keys if key.name not in sizes]

    def _copy_alone(self, name: bytes) -> None:
        for _ in range(COPIES_MAX):
            try:
                return self._target.retrying(self._attempt, name)
            except Changed:
                continue
        raise LeftOut(f"it changed while it was read, {COPIES_MAX} times")

    def _attempt(self, name: bytes) -> None:
        kind = elements.ask(self._source, b"TYPE", name)
        if kind == b"none":
            self.vanished_count += 1
            return
        if kind == b"string":
            self._copy_string(name)
            return
        draft = _Draft(self._target)
        self._target.unfinished.append(draft.name)
        try:
            self._build(_Key(name, kind), draft)
        except (Changed, LeftOut):
            self._target.delete_unfinished()
            raise
        self._target.unfinished.remove(draft.name)
        self._progress.add(1, 0)

    def _copy_string(self, name: bytes) -> None:
        length, limit = elements.ask(self._source, b"STRLEN", name), self._target.write_bytes_max
        if length > limit:
            raise LeftOut(f"too large: it has {length} bytes, and redis.write_bytes_max is {limit}")
        value, ttl_ms = (elements.ask(self._source, verb, name) for verb in (b"GET", b"PTTL"))
        if value is None or ttl_ms == -2:
            raise Changed
        [result] = self._target.run([_replacement(_Key(name, b"string"), [(value,)], ttl_ms)])
        if isinstance(result, Error):
            raise LeftOut(result.text)
        self._progress.add(1, len(value))

    def _build(self, key: _Key, draft: _Draft) -> None:
        name, kind = key
        # The store writes more than it is sent: a member of a sorted set twice, and whole pages.
        piece_bytes = min(_BYTES_AT_ONCE, self._target.write_bytes_max // 8)
        read = elements.reader(self._source, kind, name)
        sized = ((each, _size(each)) for each in read())
        count = difference = 0
        for piece in _batches(sized, piece_bytes):
            draft.write(elements.writes(kind, draft.name, piece))
            difference += sum(elements.fingerprint(kind, *each) for each in enumerate(piece, count))
            count += len(piece)
            self._progress.add(0, sum(len(word) for each in piece for word in each))
        for index, element in enumerate(read()):
            difference -= elements.fingerprint(kind, index, element)
            draft.keep_alive()
        ttl_ms = elements.ask(self._source, b"PTTL", name)
        if not count or ttl_ms == -2 or difference:
            raise Changed
        draft.finish(name, ttl_ms)


class _Draft:
    """A temporary key. It never exists without a deadline, so that it ends even if kvctl is killed."""

    def __init__(self, target: Target) -> None:
        self.name = temporary_name()
        self._target = target
        self._written_at: float | None = None

    def write(self, commands: list[Words]) -> None:
        self._run([*commands, _expiry(self.name, TEMPORARY_MS)])

    def keep_alive(self) -> None:
        if self._written_at is not None and time.monotonic() - self._written_at > TEMPORARY_MS / 10_000:
            self.write([])

    def finish(self, name: bytes, ttl_ms: int) -> None:
        self._run([_expiry(self.name, ttl_ms), [b"RENAME", self.name, name]])

    def _run(self, commands: list[Words]) -> None:
        [result] = self._target.run([[[b"EXISTS", self.name], *commands]])
        if isinstance(result, Error):
            if self._written_at is None or not self._is_lost(result):
                raise LeftOut(result.text)
        elif result[0] or self._written_at is None:
            self._written_at = time.monotonic()
            return
        raise Unavailable("a temporary key has expired, or was deleted")

    @staticmethod
    def _is_lost(error: Error) -> bool:
        return error.code == "NOGROUP" or error.text == "ERR no such key" or "key to exist" in error.text


def _replacement(key: _Key, found: list[Element], ttl_ms: int) -> list[Words]:
    """Returns the transaction that replaces a whole key."""
    [write] = elements.writes(key.kind, key.name, found)
    if key.kind == b"string":
        # A separate PEXPIRE would write the value again, and so halve its limit.
        return [write if ttl_ms < 0 else [*write, b"PX", b"%d" % max(ttl_ms, 1)]]
    return [[b"DEL", key.name], write, _expiry(key.name, ttl_ms)]


def _expiry(name: bytes, ttl_ms: int) -> Words:
    """`ttl_ms` is a reply of PTTL. Unlike a deadline, it does not depend on the clocks of two machines."""
    return [b"PERSIST", name] if ttl_ms < 0 else [b"PEXPIRE", name, b"%d" % max(ttl_ms, 1)]


def _size(element: Element) -> int:
    return sum(map(len, element)) + _WORD_BYTES * len(element)


def _batches(sized: Iterable[tuple[_Item, int]], bytes_max: int) -> Iterator[list[_Item]]:
    """An item that is larger than `bytes_max` is a batch by itself."""
    batch, batch_bytes = list[_Item](), 0
    for item, size in sized:
        if batch and (len(batch) == ELEMENTS_AT_ONCE or batch_bytes + size > bytes_max):
            yield batch
            batch, batch_bytes = [], 0
        batch.append(item)
        batch_bytes += size
    if batch:
        yield batch
