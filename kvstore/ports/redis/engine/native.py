"""Database 16, the *native* one: runs Redis' string and key commands on the keys that the HTTP API serves."""

from collections.abc import Callable
from typing import Final

from kvstore.ports.redis.engine import layout
from kvstore.ports.redis.engine.database import UNIT_BYTES, Database, Limits
from kvstore.ports.redis.engine.layout import Kind
from kvstore.ports.redis.engine.records import Record, Records
from kvstore.ports.redis.engine.table import NO_KEYS, Arguments, Command

CROSS_SLOT: Final = "CROSSSLOT Keys in request don't hash to the same slot"

_WRITE_ONLY: Final = frozenset(("set", "setex", "psetex", "mset", "del", "unlink"))
"""These commands only write, so like an HTTP put or delete they need no permission to read."""
_REVEALING_OPTIONS: Final = frozenset((b"nx", b"xx", b"get", b"keepttl"))
_STRING: Final = bytes([Kind.STRING])


def runs_in_a_shard(command: Command) -> bool:
    """Whether database 16 (the HTTP API's keys) supports the command, and it touches only keys it names."""
    if command.family in ("strings", "keys", "objects", "bitmaps", "hyperloglog"):
        return command.key_positions != NO_KEYS
    return command.name in ("ping", "echo", "time") or command.name.startswith("pubsub|")


def writes_key(command: Command, at: int) -> bool:
    """Whether the command may write its key number `at`. The sources of COPY and the like are only read."""
    if command.name in ("bitop", "pfmerge"):
        return at == 0
    return "write" in command.flags and (command.name, at) != ("copy", 0)


def reveals(command: Command, words: Arguments) -> bool:
    """Whether the reply or the effect depends on the keys' old values, which needs permission to read."""
    if command.name == "set":
        return any(word.lower() in _REVEALING_OPTIONS for word in words[3:])
    return command.name not in _WRITE_ONLY


class NativeDatabase(Database):
    """Database 16, the HTTP API's keys, stores names and strings as they are, without a hash or a type byte.

    A put keeps the key's lease and content type, unless the key was deleted first. `check_put` is called with
    a value's size and time to live, and may raise `TooLarge`."""

    def __init__(
        self,
        records: Records,
        limits: Limits,
        protocol: int,
        check_put: Callable[[int, int], None],
        read_only: tuple[bytes, ...],
    ) -> None:
        super().__init__(records, limits, protocol)
        self._check_put = check_put
        self._read_only = read_only

    def find(self, name: bytes, is_brief: bool = False) -> Record | None:
        record = self.records.get(name, is_brief)
        self.work += 1
        if record is None:
            return None
        value, deadline_ms = record
        self.work += len(value) // UNIT_BYTES
        if (
            deadline_ms is not None
            and deadline_ms <= self.records.now_ms
            and not name.startswith(self._read_only)
        ):
            self.drop_expired(name, _STRING)
            return None
        return _STRING + value, deadline_ms

    def store(self, name: bytes, value: bytes, deadline_ms: int | None) -> None:
        self._check_put(len(value) - 1, 0 if deadline_ms is None else deadline_ms - self.records.now_ms)
        self.put(name, value[1:], deadline_ms)

    def replace(self, name: bytes, old_value: bytes) -> None:
        super().delete(name)

    def delete(self, key: bytes) -> None:
        super().delete(layout.name_of(key))
