"""Runs the small single commands of many connections as one pipeline, which costs more than a command does.

A connection has at most one command here, so its order is kept. Commands share a pipeline only if they have
the same caller, database and protocol. Whatever the shard does not run at once is sent again separately, so
no command waits for another connection's quota or large reply.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from itertools import zip_longest
from typing import TYPE_CHECKING, Any, Final

import msgspec

from kvstore.base.runtime.gathering import GATHER_S, Gatherer, Waves
from kvstore.ports.redis.engine.table import COMMANDS
from kvstore.ports.redis.service.wire import PIPELINES_MAX, CommandOrMulti, SharedPipeline
from kvstore.rules.access.caller import Caller

if TYPE_CHECKING:
    from kvstore.ports.redis.resp.connection import CommandContext, Connection
    from kvstore.ports.redis.resp.port import RedisPort

CONNECTIONS_MIN: Final = 4
"""With fewer connections, sharing saves less than gathering costs."""
SMALL_BYTES: Final = 1024
_NAMES: Final = b"get set setex incr incrby exists ttl hget hset lpush rpush sadd zadd".split()
"""These commands never run for long, so they need not be stopped when their client disconnects."""


class Single(msgspec.Struct):
    connection: Connection
    context: CommandContext
    command: CommandOrMulti
    done: Callable[[Any, BaseException | None], None] | None
    """Gets the encoded reply or an exception. If it gets neither, the command has not run."""


def lanes_of(port: RedisPort) -> dict[str, Waves[Single]]:
    """Returns the lane for each name of a command that may share. Reads do not wait in the lane of writes."""
    gatherers = [Gatherer(port.backend.runtime, partial(_send_all, port), GATHER_S) for _ in range(2)]
    reads, writes = (Waves[Single](each, each.add) for each in gatherers)
    return {name.decode(): writes if "write" in COMMANDS[name].flags else reads for name in _NAMES}


def _send_all(port: RedisPort, singles: list[Single]) -> None:
    groups: dict[tuple[Caller, int, int], list[Single]] = {}
    for single in singles:
        connection = single.connection
        groups.setdefault((single.context.caller, connection.database, connection.protocol), []).append(
            single
        )
    for group in groups.values():
        for at in range(0, len(group), PIPELINES_MAX):
            _send(port, group[at : at + PIPELINES_MAX])


def _send(port: RedisPort, singles: list[Single]) -> None:
    first, commands = singles[0], [each.command for each in singles]
    database = first.connection.database

    def on_replies(replies: list[bytes]) -> None:
        if replies:
            first.connection.pipeline.measure(first.context, database, commands, replies, is_shared=True)
        _answer(singles, replies)

    if len(singles) == 1:
        _answer(singles, [])
        return
    try:
        port.service.run(
            first.context, SharedPipeline(database, first.connection.protocol, commands), on_replies
        )
    except Exception as error:  # noqa: BLE001 - passed on, so that only these connections fail
        _answer(singles, [], error)


def _answer(singles: list[Single], replies: list[bytes], error: Exception | None = None) -> None:
    for single, reply in zip_longest(singles, replies):
        done, single.done = single.done, None
        if done is not None:
            done(reply, error)
