"""SCAN, KEYS and DBSIZE for database 16, the HTTP API's keys. They read all shards, in key order."""

import re
from typing import Final

from kvstore.base.runtime.turns import Slices
from kvstore.errors import TooLarge
from kvstore.ports.redis.engine import cursors
from kvstore.ports.redis.engine.globs import matcher
from kvstore.ports.redis.engine.replies import CommandError, encode
from kvstore.ports.redis.engine.table import Arguments
from kvstore.service.backend import Backend
from kvstore.service.context import Context
from kvstore.service.keys.ranges import Ranges
from kvstore.service.keys.scans import Freshness, KeyRange, Scan

CURSORS_MAX: Final = 4096
"""A node remembers this many cursors, and drops the oldest first. A Redis cursor must be a number, so it
cannot hold the key at which the scan continues."""
_LITERAL_START: Final = re.compile(rb"[^*?\[\\]*")


class NativeScans:
    COMMANDS: Final = (b"scan", b"keys", b"dbsize")

    def __init__(self, backend: Backend) -> None:
        self._backend = backend
        self._ranges = Ranges(backend)
        self._starts: dict[int, bytes] = {}
        """The key at which each cursor continues."""

    async def run(self, context: Context, words: Arguments, protocol: int) -> bytes:
        """Runs SCAN, KEYS or DBSIZE, and returns the encoded reply. Raises `CommandError` for bad arguments,
        and `KvError` if permission is lacking, the reply is too large or a shard cannot be read."""
        name, *arguments = words
        if name.lower() == b"scan":
            return await self._scan(context, arguments)
        if name.lower() == b"keys":
            return await self._keys(context, arguments[0])
        return encode((await self._ranges.count(context, KeyRange.of(), Freshness())).total, protocol)

    async def _scan(self, context: Context, arguments: Arguments) -> bytes:
        cursor = cursors.parse_cursor(arguments[0])
        options = cursors.parse_options(arguments[1:], has_type=True)
        if cursor and cursor not in self._starts:
            raise CommandError(
                "ERR invalid cursor: in database 16 a cursor works only at the node that gave it, and only "
                f"the last {CURSORS_MAX} do"
            )
        scan = self._open(context, options.pattern, self._starts.get(cursor, b""))
        found = await self._page(context, scan, options.pattern, options.count)
        rest = scan.cursor()
        cursor = 0 if rest is None else self._remember(rest.after + b"\0")
        return encode([b"%d" % cursor, found if options.kind in (None, b"string") else []], 2)

    async def _keys(self, context: Context, pattern: bytes) -> bytes:
        scan = self._open(context, pattern, b"")
        pieces: list[bytes] = []
        count, bytes_max = 0, self._backend.config.redis.reply_bytes_max
        while scan.has_more:
            if found := await self._page(context, scan, pattern, None):
                count += len(found)
                pieces.append(b"".join(encode(key, 2) for key in found))
                if sum(map(len, pieces)) > bytes_max:
                    raise TooLarge(
                        f"the reply is larger than redis.reply_bytes_max, {bytes_max} bytes: use SCAN"
                    )
        return b"".join([b"*%d\r\n" % count, *pieces])

    def _open(self, context: Context, pattern: bytes, start: bytes) -> Scan:
        """Scans only the keys under the pattern's literal prefix, so permission for that prefix is enough."""
        literal = _LITERAL_START.match(pattern)
        keys = KeyRange.of(literal[0] if literal else b"", start)
        return self._ranges.scan(context, keys, Freshness(), keys_only=True)

    async def _page(self, context: Context, scan: Scan, pattern: bytes, count: int | None) -> list[bytes]:
        matches = matcher(pattern)
        rows = await scan.page(count)
        slices, found = Slices(self._backend.turns, context.deadline), []
        for row in rows:
            if matches(row.key) and scan.ttl_ms(row) != 0:
                found.append(row.key)
            await slices.pause()
        return found

    def _remember(self, start: bytes) -> int:
        """Returns a new cursor for `start`. It is random, so no other process mistakes it for its own."""
        cursor = int.from_bytes(self._backend.fresh_bytes(6)) or 1
        self._starts[cursor] = start
        if len(self._starts) > CURSORS_MAX:
            del self._starts[next(iter(self._starts))]
        return cursor
