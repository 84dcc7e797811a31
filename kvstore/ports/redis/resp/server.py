"""The commands about the server as a whole: INFO, ROLE, CONFIG GET, COMMAND and FLUSHALL."""

from __future__ import annotations

from functools import cache, partial
from typing import TYPE_CHECKING, Final

from kvstore import __version__
from kvstore.ports.redis.engine import globs
from kvstore.ports.redis.engine.commands.connection import WITH_HELP
from kvstore.ports.redis.engine.replies import (
    OK,
    CommandError,
    Map,
    Reply,
    Set,
    Status,
    TooLarge,
    Verbatim,
    encode,
)
from kvstore.ports.redis.engine.table import COMMANDS, NO_KEYS, Arguments, Command
from kvstore.ports.redis.resp.handlers import ANSWERED, Answered, handles
from kvstore.ports.redis.service.checks import may_use
from kvstore.ports.redis.service.subscriptions import Kind
from kvstore.ports.redis.service.wire import NATIVE_DB

if TYPE_CHECKING:
    from kvstore.ports.redis.resp.connection import Connection
    from kvstore.ports.redis.resp.port import RedisPort

REDIS_VERSION: Final = "7.0.15"
"""The port behaves like this release of Redis."""
NAMES_MAX: Final = 1000
"""One INFO, CONFIG GET or COMMAND may name this many sections, settings or commands."""
LINK_DOWN_AFTER_S: Final = 30.0
"""A standby that lags more than this behind its source reports `master_link_status:down`."""
_REPORTED_FLAGS: Final = {
    "write",
    "readonly",
    "blocking",
    "pubsub",
    "admin",
    "noscript",
    "no_multi",
    "no_auth",
}
_GROUPS: Final = {
    "strings": b"string",
    "bitmaps": b"bitmap",
    "hyperloglog": b"hyperloglog",
    "keys": b"generic",
    "hashes": b"hash",
    "sets": b"set",
    "lists": b"list",
    "sorted_sets": b"sorted-set",
    "streams": b"stream",
    "scripts": b"scripting",
    "connection": b"connection",
}


@handles("flushall")
async def flush_all(connection: Connection, arguments: Arguments) -> Reply | Answered:
    """Flushes one database after the other, and stops at the first error."""
    for database in range(NATIVE_DB):
        for reply in await connection.pipeline.run(database, [[b"flushall", *arguments]]):
            if reply == encode(OK, connection.protocol):
                continue
            if not database:
                connection.write(reply)
                return ANSWERED
            raise CommandError(b"ERR only databases 0 to %d were flushed: %b" % (database - 1, reply[1:-2]))
    return OK


# ---- INFO ----------------------------------------------------------------------------------------


@handles("info")
async def info(connection: Connection, arguments: Arguments) -> Reply:
    wanted = set(_names(arguments))
    is_all = not wanted or not wanted.isdisjoint((b"default", b"all", b"everything"))
    sections = {
        title: fields
        for title, fields in _sections(connection.port).items()
        if is_all or title.lower().encode() in wanted
    }
    # Counting reads every key, and many clients send INFO whenever they connect.
    if b"keyspace" in wanted:
        sections["Keyspace"] = await _key_counts(connection)
    texts = [
        "".join([f"# {title}\r\n", *(f"{name}:{value}\r\n" for name, value in fields.items())])
        for title, fields in sections.items()
    ]
    return Verbatim("\r\n".join(texts).encode())


def _sections(port: RedisPort) -> dict[str, dict[str, object]]:
    """The figures describe this node, not the cluster."""
    backend, uptime_s = port.backend, int(port.now() - port.started_s)
    return {
        "Server": {
            "redis_version": REDIS_VERSION,
            "kvstore_version": __version__,
            "kvstore_node": backend.view.me,
            "redis_mode": "standalone",
            "arch_bits": 64,
            "tcp_port": port.address.rpartition(":")[2],
            "uptime_in_seconds": uptime_s,
            "uptime_in_days": uptime_s // 86_400,
        },
        "Clients": {
            "connected_clients": len(port.connections),
            "maxclients": backend.limits.connections_max,
            "blocked_clients": port.blocked_count,
        },
        "Memory": {"maxmemory": 0, "maxmemory_policy": "noeviction"},
        "Persistence": {"loading": 0, "rdb_bgsave_in_progress": 0, "aof_enabled": 1},
        "Stats": {
            "total_connections_received": port.accepted_count,
            "total_commands_processed": sum(port.command_counts.values()),
            "evicted_keys": 0,
            "pubsub_channels": len(port.subscriptions.names(Kind.CHANNEL)),
            "pubsub_patterns": len(port.subscriptions.names(Kind.PATTERN)),
        },
        "Replication": {**_replication(port), "connected_slaves": 0},
        "Cluster": {"cluster_enabled": 0},
    }


def _replication(port: RedisPort) -> dict[str, object]:
    """A standby cluster reports itself as a replica. It knows only its source's name, and no offset."""
    if not (standby := port.backend.view.standby()):
        return {"role": "master"}
    return {
        "role": "slave",
        "master_host": standby.source,
        "master_port": 0,
        "master_link_status": "up"
        if standby.lag_s is not None and standby.lag_s <= LINK_DOWN_AFTER_S
        else "down",
        "master_last_io_seconds_ago": -1 if standby.lag_s is None else int(standby.lag_s),
        "master_sync_in_progress": int(standby.lag_s is None),
        "slave_repl_offset": 0,
        "slave_read_only": 1,
    }


@handles("role")
async def role(connection: Connection, arguments: Arguments) -> Reply:
    fields = _replication(connection.port)
    if fields["role"] == "master":
        return [b"master", 0, []]
    link = b"connected" if fields["master_link_status"] == "up" else b"connect"
    host = str(fields["master_host"]).encode()
    return [b"slave", host, 0, b"sync" if fields["master_sync_in_progress"] else link, 0]


async def _key_counts(connection: Connection) -> dict[str, object]:
    """Count the keys of each database that the caller may use."""
    counts: dict[str, object] = {}
    for database in range(NATIVE_DB):
        if not may_use(connection.caller, database):
            continue
        for reply in await connection.pipeline.run(database, [[b"dbsize"]]):
            if not reply.startswith(b":"):
                raise CommandError(reply[1:-2])
            if count := int(reply[1:]):
                counts[f"db{database}"] = f"keys={count}"
    return counts


def with_key_count(text: bytes, database: int, count: int) -> Verbatim:
    """Replaces one database's key count in a reply of INFO whose last section is `keyspace`."""
    before, title, section = text.rpartition(b"# Keyspace\r\n")
    lines = {int(line[2:].partition(b":")[0]): line for line in section.splitlines(keepends=True)}
    lines[database] = b"db%d:keys=%d\r\n" % (database, count) if count else b""
    return Verbatim(b"".join([before, title, *(lines[each] for each in sorted(lines))]))


# ---- CONFIG --------------------------------------------------------------------------------------


@handles("config|get")
async def get_settings(connection: Connection, patterns: Arguments) -> Reply:
    """Reports only those settings of Redis that have a counterpart here."""
    config = connection.port.backend.config
    settings = {
        b"appendfsync": b"always",
        b"appendonly": b"yes",
        b"databases": b"%d" % NATIVE_DB,
        b"maxclients": b"%d" % config.limits.connections_max,
        b"maxmemory": b"0",
        b"maxmemory-policy": b"noeviction",
        b"notify-keyspace-events": b"",
        b"proto-max-bulk-len": b"%d" % config.redis.write_bytes_max,
        b"save": b"",
        b"timeout": b"0",
    }
    found: dict[bytes, bytes] = {}
    for pattern in _names(patterns):
        matches = globs.matcher(pattern)
        found |= {name: value for name, value in settings.items() if matches(name)}
        await connection.pause()
    return Map([word for pair in found.items() for word in pair])


# ---- COMMAND -------------------------------------------------------------------------------------


@handles("command")
@handles("command|info")
async def describe_commands(connection: Connection, names: Arguments) -> Reply:
    return [_description(name) if _is_known(name) else None for name in _names(names) or _top_level_names()]


@handles("command|count")
async def count_commands(connection: Connection, arguments: Arguments) -> Reply:
    return len(_top_level_names())


@handles("command|docs")
async def document_commands(connection: Connection, names: Arguments) -> Reply:
    """Reports only names and groups, which redis-cli needs to complete commands."""
    return _documents([name for name in _names(names) or _top_level_names() if _is_known(name)])


async def list_subcommands(container: str, connection: Connection, arguments: Arguments) -> Reply:
    names = sorted(name.partition(b"|")[2].upper() for name in _subcommands(container.encode()))
    return [Status(b"%b has these subcommands here:" % container.upper().encode()), *map(Status, names)]


for _name in WITH_HELP:
    handles(f"{_name}|help")(partial(list_subcommands, _name))


def _documents(names: list[bytes]) -> Map:
    items: list[Reply] = []
    for name in names:
        inner = _subcommands(name)
        family = COMMANDS[next((each for each in inner if not each.endswith(b"|help")), name)].family
        fields: list[Reply] = [b"summary", b"", b"since", b"", b"group", _GROUPS.get(family, b"generic")]
        items += name, Map([*fields, b"subcommands", _documents(inner)] if inner else fields)
    return Map(items)


def _description(name: bytes) -> Reply:
    command: Command | None = COMMANDS.get(name)
    flags = sorted(command.flags & _REPORTED_FLAGS) if command else []
    positions = command.key_positions if command else NO_KEYS
    if callable(positions):
        flags, positions = [*flags, "movablekeys"], NO_KEYS
    inner = [_description(each) for each in _subcommands(name)]
    nothing = Set([])  # categories, tips and key specifications
    arity = command.arity if command else -2
    return [name, arity, Set([Status(flag.encode()) for flag in flags]), *positions, *[nothing] * 3, inner]


def _top_level_names() -> list[bytes]:
    return sorted({name.partition(b"|")[0] for name in COMMANDS})


@cache
def _subcommands_by_parent() -> dict[bytes, list[bytes]]:
    by_parent: dict[bytes, list[bytes]] = {}
    for name in COMMANDS:
        if b"|" in name:
            by_parent.setdefault(name.partition(b"|")[0], []).append(name)
    return by_parent


def _subcommands(name: bytes) -> list[bytes]:
    return _subcommands_by_parent().get(name, [])


def _is_known(name: bytes) -> bool:
    return name in COMMANDS or name in _subcommands_by_parent()


def _names(arguments: Arguments) -> list[bytes]:
    if len(arguments) > NAMES_MAX:
        raise TooLarge(f"ERR the command has {len(arguments)} names, and the limit is {NAMES_MAX}")
    return [word.lower() for word in arguments]
