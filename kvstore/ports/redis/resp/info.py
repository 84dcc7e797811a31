"""INFO and ROLE. Fields of Redis' INFO that have no counterpart in this store are left out.

`Keyspace`, and the role under `Replication`, describe the cluster. All other figures describe this node."""

import re
import sys
from collections.abc import Callable
from typing import TYPE_CHECKING, Final

from kvstore import __version__
from kvstore.errors import KvError
from kvstore.ports.redis.engine.audience import Kind
from kvstore.ports.redis.engine.replies import CommandError, Reply, Verbatim
from kvstore.ports.redis.engine.table import Arguments
from kvstore.ports.redis.resp.handlers import handles
from kvstore.ports.redis.resp.server import REDIS_VERSION, names_of
from kvstore.ports.redis.service.checks import may_monitor, may_use
from kvstore.ports.redis.service.error_replies import reply_for
from kvstore.ports.redis.service.wire import NATIVE_DB

if TYPE_CHECKING:
    from kvstore.ports.redis.resp.connection import Connection
    from kvstore.ports.redis.resp.port import RedisPort

LINK_DOWN_AFTER_S: Final = 30.0
"""A standby that lags more than this behind its source reports `master_link_status:down`."""
_KEY_LINE: Final = re.compile(rb"db(\d+):keys=\d+(?:,expires=(\d+),avg_ttl=(\d+))?\r\n")

type Fields = dict[str, object]


@handles("info")
async def info(connection: Connection, arguments: Arguments) -> Reply:
    wanted = set(names_of(arguments))
    is_all = not wanted.isdisjoint((b"all", b"everything"))
    is_default = is_all or not wanted or b"default" in wanted
    connection.is_monitor |= is_all
    sections = {
        title: fields_of(connection.port)
        for title, fields_of in _SECTIONS.items()
        if title.lower().encode() in wanted or (is_all if title == "Commandstats" else is_default)
    }
    if is_default or b"keyspace" in wanted:
        sections["Keyspace"] = await _keyspace(connection, is_exact=b"keyspace" in wanted, is_patient=is_all)
    texts = [
        "".join([f"# {title}\r\n", *(f"{name}:{value}\r\n" for name, value in fields.items())])
        for title, fields in sections.items()
    ]
    return Verbatim("\r\n".join(texts).encode())


def _server(port: RedisPort) -> Fields:
    uptime_s = int(port.now() - port.started_s)
    return {
        "redis_version": REDIS_VERSION,
        "kvstore_version": __version__,
        "kvstore_node": port.backend.view.me,
        "redis_mode": "standalone",
        "os": sys.platform.capitalize(),
        "arch_bits": 64,
        "run_id": port.run_id.hex(),
        "tcp_port": port.address.rpartition(":")[2],
        "server_time_usec": int(port.backend.runtime.wall_s() * 1e6),
        "uptime_in_seconds": uptime_s,
        "uptime_in_days": uptime_s // 86_400,
    }


def _clients(port: RedisPort) -> Fields:
    return {
        "connected_clients": len(port.connections),
        "maxclients": port.backend.limits.connections_max,
        "blocked_clients": port.blocked_count,
        "tracking_clients": 0,
    }


def _memory(port: RedisPort) -> Fields:
    """Returns INFO's memory fields, for the whole process. The data is on disk, and does not count."""
    fields: Fields = {}
    if usage := port.backend.view.usage():
        sizes = {"": usage.resident_bytes, "_rss": usage.resident_bytes, "_peak": usage.peak_bytes}
        for suffix, size in sizes.items():
            fields |= {f"used_memory{suffix}": size, f"used_memory{suffix}_human": _human(size)}
    return fields | {"maxmemory": 0, "maxmemory_human": "0B", "maxmemory_policy": "noeviction"}


def _human(size: int) -> str:
    return f"{size / (1 << 30):.2f}G" if size >> 30 else f"{size / (1 << 20):.2f}M"


def _stats(port: RedisPort) -> Fields:
    return {
        "total_connections_received": port.accepted_count,
        "total_commands_processed": sum(port.command_counts.values()),
        "total_net_input_bytes": port.received_bytes,
        "total_net_output_bytes": port.sent_bytes,
        "evicted_keys": 0,
        "pubsub_channels": len(port.subscriptions.names(Kind.CHANNEL)),
        "pubsub_patterns": len(port.subscriptions.names(Kind.PATTERN)),
        "total_error_replies": port.error_counts.total(),
    }


def _cpu(port: RedisPort) -> Fields:
    if not (usage := port.backend.view.usage()):
        return {}
    times_s = {
        "sys": usage.system_s,
        "user": usage.user_s,
        "sys_children": usage.children_system_s,
        "user_children": usage.children_user_s,
        "sys_main_thread": usage.thread_system_s,
        "user_main_thread": usage.thread_user_s,
    }
    return {f"used_cpu_{name}": f"{time_s:.6f}" for name, time_s in times_s.items()}


def _command_stats(port: RedisPort) -> Fields:
    fields: Fields = {}
    for name, count in port.command_counts.items():
        if count:
            usec = int(port.command_seconds[name] * 1e6)
            fields[f"cmdstat_{name}"] = f"calls={count},usec={usec},usec_per_call={usec / count:.2f}"
    return fields


def _replication(port: RedisPort) -> Fields:
    """Returns INFO's replication fields. A standby cluster reports itself as a replica, without an offset.
    So does a cluster that a switchover has closed to writes, because load balancers send writes to any
    master."""
    standby, target = port.backend.view.standby(), port.backend.view.switches_to()
    if not standby and not target:
        return {"role": "master"}
    lag_s = standby.lag_s if standby else None
    return {
        "role": "slave",
        "master_host": standby.source if standby else target,
        "master_port": 0,
        "master_link_status": "up" if lag_s is not None and lag_s <= LINK_DOWN_AFTER_S else "down",
        "master_last_io_seconds_ago": -1 if lag_s is None else int(lag_s),
        "master_sync_in_progress": int(standby is not None and lag_s is None),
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


_SECTIONS: Final[dict[str, Callable[[RedisPort], Fields]]] = {
    "Server": _server,
    "Clients": _clients,
    "Memory": _memory,
    "Persistence": lambda _: {"loading": 0, "rdb_bgsave_in_progress": 0, "aof_enabled": 1},
    "Stats": _stats,
    "Replication": lambda port: {**_replication(port), "connected_slaves": 0},
    "CPU": _cpu,
    "Commandstats": _command_stats,
    "Errorstats": lambda port: {f"errorstat_{code}": f"count={n}" for code, n in port.error_counts.items()},
    "Cluster": lambda _: {"cluster_enabled": 0},
}


# ---- the section Keyspace ------------------------------------------------------------------------


def _databases_of(connection: Connection) -> list[int]:
    caller = connection.caller
    return [database for database in range(NATIVE_DB) if may_use(caller, database)]


async def _keyspace(connection: Connection, *, is_exact: bool, is_patient: bool) -> Fields:
    """Returns INFO's key counts. Counting is slow, so cached counts are used unless `is_exact`."""
    counts = connection.port.key_counts
    databases = range(NATIVE_DB) if may_monitor(connection.caller) else _databases_of(connection)
    connection.flush()
    fields: Fields = {}
    if is_exact:
        try:
            found = await counts.exact(databases, lambda: connection.is_open)
        except KvError as error:
            raise CommandError(reply_for(error)[1:-2]) from error
    else:
        if stale_count := await counts.recent(databases, is_patient=is_patient):
            fields["kvstore_stale_databases"] = stale_count
        found = [counts.last.get(each) for each in databases]
        # A monitoring tool would read an omitted database as empty, so fail if one is not counted yet. Do so
        # for a plain INFO too, because redis_exporter falls back to it when `INFO all` fails.
        if connection.is_monitor and None in found:
            raise CommandError(
                f"TRYAGAIN the keys of database {databases[found.index(None)]} are not counted yet"
            )
    for database, count in zip(databases, found, strict=True):
        if count and count.keys:
            fields[f"db{database}"] = (
                f"keys={count.keys},expires={count.expires},avg_ttl={count.average_ttl_ms}"
            )
    return fields


def with_key_count(text: bytes, database: int, count: int) -> Verbatim:
    """Replaces one database's key count in a reply of INFO whose last section is `keyspace`."""
    found = {int(match[1]): match for match in _KEY_LINE.finditer(text)}
    lines = {each: match[0] for each, match in found.items() if each != database}
    if count:
        _, expires, ttl_ms = found[database].groups(b"0") if database in found else (b"", b"0", b"0")
        expiry = b",expires=%d,avg_ttl=%b" % (min(int(expires), count), ttl_ms)
        lines[database] = b"db%d:keys=%d%b\r\n" % (database, count, expiry)
    return Verbatim(b"".join([_KEY_LINE.sub(b"", text), *(lines[each] for each in sorted(lines))]))
