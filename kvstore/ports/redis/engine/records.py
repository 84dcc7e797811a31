"""The records of one database, as commands see them."""

from typing import Protocol

from kvstore.ports.redis.engine.audience import Audience

type Record = tuple[bytes, int | None]
"""A value, and when it expires in milliseconds of the shard's clock (None if never)."""

type Row = tuple[bytes, bytes, int | None]
"""A key, its value, and when it expires (None if never)."""


class Records(Protocol):
    """The storage of one database. Keys omit its prefix. Reads see earlier writes, and expired records too.

    In a read-only context, `put`, `delete` and the methods on messages raise an exception that the caller of
    the command handles. Commands let it pass, because they catch only `CommandError`."""

    @property
    def now_ms(self) -> int:
        """The time on the shard's clock. It does not advance during a command, a MULTI or a script."""

    @property
    def wall_ms(self) -> int:
        """The Unix time that corresponds to `now_ms`."""

    def get(self, key: bytes, is_brief: bool = False, /) -> Record | None:
        """Returns a key's record. With `is_brief`, here and in `scan`, a value may be cut to the length of
        a `Kind` and a collection's id."""

    def scan(
        self, start: bytes, end: bytes, limit: int, reverse: bool = False, is_brief: bool = False, /
    ) -> list[Row]:
        """The first `limit` rows with `start <= key < end`, or with `reverse` the last ones, last first.

        Large values may cut the answer short, so only an empty list means that the range has no more rows.
        """

    def count(self, start: bytes, end: bytes, /) -> tuple[int, list[bytes]] | None:
        """The number of rows in a range, and the keys of those among them that have expired. Returns None if
        only `scan` can tell."""

    def put(self, key: bytes, value: bytes, deadline_ms: int | None = None, /) -> None: ...

    def delete(self, key: bytes, /) -> None: ...

    def publish(self, channel: bytes, message: bytes, route: int = 0, /) -> None:
        """Sends the message once the writes are committed."""

    def notify(self, name: bytes, event: bytes, route: int, /) -> None:
        """Sends a keyspace notification for `name` after the commit, in order with published messages."""

    def audience(self) -> Audience:
        """Returns the subscriber counts of all nodes."""

    def may_use_channel(self, channel: bytes, /) -> bool:
        """False if the channel carries keyspace notifications of a database that the caller is denied."""

    def random(self, below: int, /) -> int:
        """Returns a random number from 0 to `below - 1`."""

    def mark(self) -> int:
        """Returns a savepoint for `undo`. Savepoints nest. Every command takes one, so it must be cheap."""

    def undo(self, mark: int, /) -> None:
        """Discards the writes and published messages since the savepoint `mark`."""

    def merge(self) -> None:
        """Drops the savepoints taken since the current MULTI or script began, to save memory."""
