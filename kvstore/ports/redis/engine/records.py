"""The records of one database, as commands see them."""

from typing import Protocol, TypeAlias

Record: TypeAlias = tuple[bytes, int | None]
"""A value, and its deadline in milliseconds of the shard clock."""

Row: TypeAlias = tuple[bytes, bytes, int | None]
"""A key, its value and its deadline."""


class Records(Protocol):
    """Keys are without the database's prefix. Reads see earlier writes, and also records that are overdue.

    Where nothing may be written, `put`, `delete` and `publish` raise an exception of the runner's own.
    It passes through the commands, which catch only `CommandError`.
    """

    @property
    def now_ms(self) -> int:
        """The shard clock. It stands still during a command, a MULTI or a script."""

    @property
    def wall_ms(self) -> int:
        """Unix time at `now_ms`."""

    def get(self, key: bytes, /) -> Record | None: ...

    def scan(self, start: bytes, end: bytes, limit: int, reverse: bool = False, /) -> list[Row]:
        """The first `limit` rows with `start <= key < end`, or with `reverse` the last ones, last first.

        Large values may cut the answer short, so only an empty list means that the range has no more rows.
        """

    def put(self, key: bytes, value: bytes, deadline_ms: int | None = None, /) -> None: ...

    def delete(self, key: bytes, /) -> None: ...

    def publish(self, channel: bytes, message: bytes, /) -> int:
        """Sends the message once the writes are committed. Returns the number of its receivers."""

    def random(self, below: int, /) -> int:
        """A number from 0 to `below - 1`."""

    def mark(self) -> int:
        """A point to which `undo` can return. Taken before every command, so it must be cheap. Marks nest."""

    def undo(self, mark: int, /) -> None:
        """Takes back the writes and messages since `mark`."""

    def merge(self) -> None:
        """From now on the writes so far are undone only with their whole MULTI or script. So the values that
        a record had in between can be freed."""
