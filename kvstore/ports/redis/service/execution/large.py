"""The limits of large commands, and the line in which a node runs them one at a time."""

from __future__ import annotations

from functools import cache, partial
from typing import Final

from msgspec.structs import replace

from kvstore.base.budget import Reservation
from kvstore.base.config.settings import Config
from kvstore.ports.redis.engine.database import LARGE_RECORDS_MAX, Limits
from kvstore.service.backend import Backend

MEMORY_TIMES: Final = 3
"""A large command is charged this many times `redis.command_bytes_max`, for the copies that it makes."""


def _raised(config: Config, limits: Limits) -> Limits:
    """Raises the limits that the operator has not set."""
    settings = config.redis
    limits = replace(limits, records_max=LARGE_RECORDS_MAX)
    if not config.sets_redis_limit("write_bytes_max"):
        limits = replace(limits, large_write_bytes_max=settings.command_bytes_max)
    if not config.sets_redis_limit("reply_bytes_max"):
        limits = replace(
            limits,
            large_reply_bytes_max=settings.command_bytes_max,
            script_bytes_max=settings.script_bytes_max,
        )
    return limits


class LargeCommands:
    """A command joins the line when it turns out to be large, and grows further only as the first."""

    def __init__(self, backend: Backend) -> None:
        self._backend = backend
        self.limits = cache(partial(_raised, backend.config))
        """Turns the ordinary limits into those of large commands."""
        self._line: dict[object, Reservation | None] = {}

    def admits(self, owner: object) -> bool:
        """Whether it is the turn of `owner`, which must later call `leave` in either case."""
        line, backend = self._line, self._backend
        if line.setdefault(owner) is None and next(iter(line)) is owner:
            byte_count = MEMORY_TIMES * backend.config.redis.command_bytes_max
            line[owner] = backend.router.budget.charge("large command", byte_count)
        return line[owner] is not None

    def leave(self, owner: object) -> None:
        if (reservation := self._line.pop(owner, None)) is not None:
            reservation.release()
