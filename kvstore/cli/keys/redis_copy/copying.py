"""Copies keys so that each appears whole or not at all, and so that every step can be repeated.

Small keys are read by one command and replaced by one transaction, many in a pipeline. A stream or a large
collection is built under a temporary name that expires, and gets its real name only if reading the source key
again shows that it has not changed.
"""

import time

from kvstore.cli import output
from kvstore.cli.keys.redis_copy import elements
from kvstore.cli.keys.redis_copy.connection import Error, Unavailable, Words
from kvstore.cli.keys.redis_copy.database import TEMPORARY_MS, Database, temporary_name
from kvstore.cli.keys.redis_copy.elements import ABSENT, BYTES_AT_ONCE, Changed, Element, Key, LeftOut
from kvstore.cli.keys.redis_copy.source import Readable
from kvstore.cli.progress import Progress

COPIES_MAX = 3
"""A key that changes during each of this many attempts is left out."""
LISTED_MAX = 1000
"""Keys that were left out are all named on stderr, but only this many in the result."""


class Copier:
    def __init__(self, source: Readable, target: Database, progress: Progress) -> None:
        self.source = source
        self.target = target
        self._progress = progress
        self.vanished_count = 0
        """Keys that the source listed, and no longer had when their turn came."""
        self.left_out_count = 0
        self.left_out: list[dict[str, str]] = []
        self.left_out_hashes: set[int] = set()
        """The `hash` of each name that was left out. The names themselves may be very long."""
        [reply] = source.exchange([[b"HPTTL", temporary_name(), b"FIELDS", b"1", b""]])
        self._has_field_deadlines = not (isinstance(reply, Error) and reply.code == "ERR")

    def copy(self, names: list[bytes]) -> None:
        small, others = elements.sort_by_size(self.source, names)
        for keys in small:
            others += self.target.retrying(self._copy_small, keys)
        for name in others:
            try:
                self._copy_alone(name)
            except LeftOut as error:
                self.left_out_count += 1
                self.left_out_hashes.add(hash(name))
                if len(self.left_out) < LISTED_MAX:
                    self.left_out.append(output.named_bytes("key", name) | {"reason": str(error)})
                self._progress.say(f"key {output.printable(name, 200)}: {error}")

    def _copy_small(self, keys: list[Key]) -> list[bytes]:
        """Copies small keys in one pipeline, and returns the names of those that must be copied one by one
        after all."""
        found = elements.read_whole(self.source, keys)
        for key in self._obstacles({key: each.elements for key, each in found.items()}):
            del found[key]
        sizes = {key.name: _bytes_of(each.elements) for key, each in found.items()}
        transactions = [_replacement(key, *each) for key, each in found.items()]
        for name, result in zip(list(sizes), self.target.run(transactions), strict=True):
            if isinstance(result, Error):
                del sizes[name]
        self._progress.add(len(sizes), sum(sizes.values()))
        return [key.name for key in keys if key.name not in sizes]

    def _obstacles(self, found: dict[Key, list[Element]]) -> dict[Key, Changed | LeftOut]:
        """Finds the hashes in which a field may have a deadline, as it can from Redis 7.4 on. In a copy, that
        field would stay for ever."""
        asked = {
            key: [b"HPTTL", key.name, b"FIELDS", b"%d" % len(pairs), *(field for field, _ in pairs)]
            for key, pairs in found.items()
            if self._has_field_deadlines and key.kind == b"hash"
        }
        obstacles = dict[Key, Changed | LeftOut]()
        for key, ttls in zip(asked, self.source.exchange(list(asked.values())), strict=True):
            if isinstance(ttls, Error):
                obstacles[key] = LeftOut(f"the deadlines of its fields cannot be read: {ttls.text}")
            elif max(ttls) >= 0:
                obstacles[key] = LeftOut("a field has a deadline: HPERSIST it, or make it a key of its own")
            elif ABSENT in ttls:
                obstacles[key] = Changed()
        return obstacles

    def _copy_alone(self, name: bytes) -> None:
        for _ in range(COPIES_MAX):
            try:
                return self.target.retrying(self._attempt, name)
            except Changed:
                continue
        raise LeftOut(f"it changed while it was read, {COPIES_MAX} times")

    def _attempt(self, name: bytes) -> None:
        kind = elements.ask(self.source, b"TYPE", name)
        if kind == b"none":
            self.vanished_count += 1
            return
        if kind == b"string":
            self._copy_string(name)
            return
        draft = _Draft(self.target)
        self.target.unfinished.append(draft.name)
        try:
            self._build(Key(name, kind), draft)
        except Changed, LeftOut:
            self.target.delete_unfinished()
            raise
        self.target.unfinished.remove(draft.name)
        self._progress.add(1, 0)

    def _copy_string(self, name: bytes) -> None:
        length, limit = elements.ask(self.source, b"STRLEN", name), self.target.write_bytes_max
        if length > limit:
            raise LeftOut(f"too large: it has {length} bytes, and redis.write_bytes_max is {limit}")
        value, ttl_ms = (elements.ask(self.source, verb, name) for verb in (b"GET", b"PTTL"))
        if value is None or ttl_ms == ABSENT:
            raise Changed
        [result] = self.target.run([_replacement(Key(name, b"string"), [(value,)], ttl_ms)])
        if isinstance(result, Error):
            raise LeftOut(result.text)
        self._progress.add(1, len(value))

    def _build(self, key: Key, draft: _Draft) -> None:
        name, kind = key
        # Stay well below the limit, because the store writes more than it is sent: it writes each member of a
        # sorted set twice, and rewrites whole pages of a collection's tree.
        piece_bytes = min(BYTES_AT_ONCE, self.target.write_bytes_max // 8)
        read = elements.reader(self.source, kind, name)
        count = difference = 0
        for piece in elements.pieces(read(), piece_bytes):
            for obstacle in self._obstacles({key: piece}).values():
                raise obstacle
            draft.write(elements.writes(kind, draft.name, piece))
            difference += sum(elements.fingerprint(kind, *each) for each in enumerate(piece, count))
            count += len(piece)
            self._progress.add(0, _bytes_of(piece))
        for index, element in enumerate(read()):
            difference -= elements.fingerprint(kind, index, element)
            draft.keep_alive()
        ttl_ms = elements.ask(self.source, b"PTTL", name)
        if not count or ttl_ms == ABSENT or difference:
            raise Changed
        draft.finish(name, ttl_ms)


class _Draft:
    """A temporary key. It always has a TTL, so that it disappears even if kvctl is killed."""

    def __init__(self, target: Database) -> None:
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


def _replacement(key: Key, found: list[Element], ttl_ms: int) -> list[Words]:
    """Returns the transaction that replaces a whole key."""
    [write] = elements.writes(key.kind, key.name, found)
    if key.kind == b"string":
        # Set the TTL in the same command. A separate PEXPIRE would write the value again, and so halve the
        # largest size that fits.
        return [write if ttl_ms < 0 else [*write, b"PX", b"%d" % max(ttl_ms, 1)]]
    return [[b"DEL", key.name], write, _expiry(key.name, ttl_ms)]


def _expiry(name: bytes, ttl_ms: int) -> Words:
    """Returns the command that applies `ttl_ms`, a reply of PTTL. A relative time works even if the two
    machines' clocks differ."""
    return [b"PERSIST", name] if ttl_ms < 0 else [b"PEXPIRE", name, b"%d" % max(ttl_ms, 1)]


def _bytes_of(found: list[Element]) -> int:
    return sum(len(word) for each in found for word in each)
