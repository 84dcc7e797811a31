"""Keeps Redis' clients from old data. A standby refuses their reads. A cluster that a switchover has replaced
also sends them away: they look for another server after a closed connection, but not after an error."""

from typing import TYPE_CHECKING, Final

from kvstore.ports.redis.engine.database import READ_ONLY
from kvstore.ports.redis.engine.replies import CommandError
from kvstore.ports.redis.engine.table import Command

if TYPE_CHECKING:
    from kvstore.ports.redis.resp.connection import Connection
    from kvstore.ports.redis.resp.port import RedisPort

STALE_READS: Final = b"stale-reads"
"""A connection with this name may still read."""
_SUBSCRIBING: Final = ("subscribe", "psubscribe", "ssubscribe")


def dismiss_clients(port: RedisPort) -> None:
    for each in list(port.connections.values()):
        if each.labels["name"] != STALE_READS or each.subscriber.count or each.pipeline.is_blocked:
            each.dismiss()


def check(connection: Connection, command: Command) -> None:
    """Call this if the cluster has old data. Raises: CommandError."""
    if connection.port.backend.old_site.successor:
        _check_replaced(connection, command)
    elif connection.labels["name"] != STALE_READS and (
        "readonly" in command.flags or command.name in _SUBSCRIBING
    ):
        refusal = connection.port.backend.standby_refusal("send CLIENT SETNAME stale-reads")
        raise CommandError(f"MASTERDOWN {refusal.detail}")


def _check_replaced(connection: Connection, command: Command) -> None:
    """Raises CommandError and ends the connection, unless the command only concerns it or the node."""
    detail, flags = connection.port.backend.old_site.refusal().detail, command.flags
    reads = command.handler is not None or command.name == "watch"
    if "write" in flags:
        error = READ_ONLY
    elif command.name.startswith("sentinel|"):
        error = f"LOADING {detail}"  # After other errors, redis-py does not ask the next Sentinel.
    elif "pubsub" in flags or "blocking" in flags or (reads and connection.labels["name"] != STALE_READS):
        error = f"MASTERDOWN {detail}"
    else:
        return
    connection.is_ending = True
    raise CommandError(error)
