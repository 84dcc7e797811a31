"""Converts between the expiry times in commands and the stored deadlines, which use the shard's clock."""

from typing import Final

from msgspec import Struct

from kvstore.ports.redis.engine.arguments import INTEGER_MAX, INTEGER_MIN, integer
from kvstore.ports.redis.engine.records import Records
from kvstore.ports.redis.engine.replies import CommandError


class TimeForm(Struct, frozen=True):
    unit_ms: int
    is_absolute: bool

    def deadline_ms(self, records: Records, word: bytes, command: str, least: int = 1) -> int:
        """Converts a command's time argument to a deadline, which may be in the past."""
        number = integer(word)
        wall_ms = number * self.unit_ms + (0 if self.is_absolute else records.wall_ms)
        if number < least or number * self.unit_ms < INTEGER_MIN or wall_ms > INTEGER_MAX:
            raise CommandError(f"ERR invalid expire time in '{command}' command")
        return min(wall_ms - records.wall_ms + records.now_ms, INTEGER_MAX)

    def number(self, records: Records, deadline_ms: int) -> int:
        time_ms = deadline_ms - records.now_ms + (records.wall_ms if self.is_absolute else 0)
        return min((time_ms + self.unit_ms // 2) // self.unit_ms, INTEGER_MAX)


SECONDS: Final = TimeForm(1000, is_absolute=False)
MILLISECONDS: Final = TimeForm(1, is_absolute=False)
UNIX_SECONDS: Final = TimeForm(1000, is_absolute=True)
UNIX_MILLISECONDS: Final = TimeForm(1, is_absolute=True)
