"""WAIT and WAITAOF. A replica syncs a write to disk before it acknowledges it, so both commands count the
same replicas."""

import math
from typing import TYPE_CHECKING

from kvstore.ports.redis.engine.arguments import integer, integer_between
from kvstore.ports.redis.engine.replies import CommandError, Reply
from kvstore.ports.redis.engine.table import Arguments
from kvstore.ports.redis.resp.handlers import handles

if TYPE_CHECKING:
    from kvstore.ports.redis.resp.connection import Connection


@handles("wait")
async def wait(connection: Connection, arguments: Arguments) -> Reply:
    return await _replica_count(connection, [b"WAIT", *arguments], integer(arguments[0]))


@handles("waitaof")
async def wait_for_disks(connection: Connection, arguments: Arguments) -> Reply:
    if integer(arguments[0]) not in (0, 1):
        raise CommandError("ERR value is out of range, value must between 0 and 1")
    wanted = integer_between(arguments[1], 0, error="ERR value is out of range, must be positive")
    return [1, await _replica_count(connection, [b"WAITAOF", *arguments], wanted)]


async def _replica_count(connection: Connection, words: list[bytes], wanted: int) -> int:
    port, pipeline = connection.port, connection.pipeline
    if port.backend.view.standby():
        raise CommandError(b"ERR %b cannot be used with replica instances: this is a standby" % words[0])
    timeout_ms = integer(words[-1], "ERR timeout is not an integer or out of range")
    if timeout_ms < 0:
        raise CommandError("ERR timeout is negative")
    wait_s = 0.0 if connection.transaction.is_open else timeout_ms / 1000 or math.inf
    connection.flush()
    connection.block_in(words)
    count = await port.copies.wait(
        pipeline.used_databases or {connection.database},
        wanted,
        port.now() + wait_s,
        lambda: connection.is_open and not connection.is_ending,
    )
    pipeline.blocked_in = None
    return count
