"""The commands that a connection answers itself. `ports/redis/engine/commands/connection.py` declares
them."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Final

from kvstore.ports.redis.engine.replies import Reply
from kvstore.ports.redis.engine.table import Arguments

if TYPE_CHECKING:
    from kvstore.ports.redis.resp.connection import Connection


class Answered:
    """What a handler returns if it has seen to its replies itself."""


ANSWERED: Final = Answered()

Handler = Callable[["Connection", Arguments], Awaitable["Reply | Answered"]]
"""Gets the words after the command's name. It may raise `CommandError`."""

HANDLERS: Final[dict[str, Handler]] = {}


def handles(name: str) -> Callable[[Handler], Handler]:
    def enter(handler: Handler) -> Handler:
        HANDLERS[name] = handler
        return handler

    return enter
