"""The handlers of local commands, which need no database. `engine/commands/connection.py` declares them."""

from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Final

from kvstore.ports.redis.engine.replies import Reply
from kvstore.ports.redis.engine.table import Arguments

if TYPE_CHECKING:
    from kvstore.ports.redis.resp.connection import Connection


class Answered:
    """A handler returns this if it has already written or queued its replies."""


ANSWERED: Final = Answered()

type Handler = Callable[[Connection, Arguments], Awaitable[Reply | Answered]]
"""A handler gets the command's arguments, and may raise `CommandError`."""

HANDLERS: Final[dict[str, Handler]] = {}


def handles(name: str) -> Callable[[Handler], Handler]:
    def enter(handler: Handler) -> Handler:
        HANDLERS[name] = handler
        return handler

    return enter
