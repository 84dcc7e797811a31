"""The commands SLOWLOG and LATENCY. Each node keeps its own slow log, in memory."""

from collections import deque
from itertools import count
from typing import TYPE_CHECKING, Final, NamedTuple

from kvstore.ports.redis.engine.arguments import integer_between
from kvstore.ports.redis.engine.replies import OK, CommandError, Map, Reply
from kvstore.ports.redis.engine.table import Arguments, lookup
from kvstore.ports.redis.resp.handlers import handles
from kvstore.ports.redis.service.checks import may_monitor, may_see, may_see_arguments
from kvstore.ports.redis.service.wire import CommandOrMulti, Multi
from kvstore.rules.access.caller import Caller

if TYPE_CHECKING:
    from kvstore.ports.redis.resp.connection import Connection

ENTRIES_MAX: Final = 128
WORDS_MAX: Final = 32
WORD_BYTES_MAX: Final = 128


class _Entry(NamedTuple):
    id: int
    wall_s: int
    microseconds: int
    words: list[bytes]
    name_words: int
    address: bytes
    client_name: bytes
    user: str


class SlowLog:
    """Logs slow commands, but only those sent to a shard, so the passwords of AUTH and HELLO stay out."""

    def __init__(self) -> None:
        self._entries: deque[_Entry] = deque(maxlen=ENTRIES_MAX)
        self._ids = count()

    def note(self, connection: Connection, user: str, commands: list[CommandOrMulti], seconds: float) -> None:
        """Logs a slow pipeline. Its commands are timed together, so they get one entry, showing the first."""
        first = commands[0]
        words = [b"EXEC"] if isinstance(first, Multi) else first
        shown = _shortened(words)
        if len(commands) > 1:
            shown.append(b"... (%d more commands)" % (len(commands) - 1))
        wall_s = int(connection.port.backend.runtime.wall_s() - seconds)
        client = connection.address.encode(), connection.labels["name"], user
        entry = _Entry(next(self._ids), wall_s, int(seconds * 1e6), shown, lookup(words).name_words, *client)
        self._entries.appendleft(entry)

    def seen_by(self, caller: Caller) -> list[_Entry]:
        return [entry for entry in self._entries if may_see(caller, entry.user)]

    def length_for(self, caller: Caller) -> int:
        return len(self._entries if may_monitor(caller) else self.seen_by(caller))

    def reset(self, caller: Caller) -> None:
        self._entries = deque((each for each in self._entries if not may_see(caller, each.user)), ENTRIES_MAX)


def _shortened(words: list[bytes]) -> list[bytes]:
    kept = words if len(words) <= WORDS_MAX else words[: WORDS_MAX - 1]
    shown = []
    for word in kept:
        cut = len(word) - WORD_BYTES_MAX
        shown.append(b"%b... (%d more bytes)" % (word[:WORD_BYTES_MAX], cut) if cut > 0 else word)
    return shown if kept is words else [*shown, b"... (%d more arguments)" % (len(words) - len(kept))]


@handles("slowlog|get")
async def get(connection: Connection, arguments: Arguments) -> Reply:
    if len(arguments) > 1:
        raise CommandError("ERR unknown subcommand or wrong number of arguments for 'GET'. Try SLOWLOG HELP.")
    error, caller = "ERR count should be greater than or equal to -1", connection.caller
    wanted = integer_between(arguments[0], -1, error=error) if arguments else 10
    return [
        [
            entry.id,
            entry.wall_s,
            entry.microseconds,
            entry.words if may_see_arguments(caller, entry.user) else entry.words[: entry.name_words],
            entry.address,
            entry.client_name,
        ]
        for entry in connection.port.slow_log.seen_by(caller)[: None if wanted == -1 else wanted]
    ]


@handles("slowlog|len")
async def length(connection: Connection, arguments: Arguments) -> Reply:
    return connection.port.slow_log.length_for(connection.caller)


@handles("slowlog|reset")
async def reset(connection: Connection, arguments: Arguments) -> Reply:
    connection.port.slow_log.reset(connection.caller)
    return OK


# No latency events or histograms are recorded, so LATENCY answers as Redis does with both turned off.


@handles("latency|latest")
@handles("latency|history")
async def latency_events(connection: Connection, arguments: Arguments) -> Reply:
    return []


@handles("latency|histogram")
async def latency_histograms(connection: Connection, arguments: Arguments) -> Reply:
    return Map([])


@handles("latency|reset")
async def reset_latency(connection: Connection, arguments: Arguments) -> Reply:
    return 0
