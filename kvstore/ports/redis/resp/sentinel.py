"""The command SENTINEL and its announcements. This node answers without asking other nodes, and
`service/master.py` chooses the master."""

import logging
from hashlib import blake2b
from typing import TYPE_CHECKING, Final

from kvstore.base.config import split_address
from kvstore.ports.redis.engine import globs
from kvstore.ports.redis.engine.audience import Kind
from kvstore.ports.redis.engine.replies import NULL_ARRAY, CommandError, Map, Push, Reply, encode
from kvstore.ports.redis.engine.table import Arguments
from kvstore.ports.redis.resp.handlers import handles
from kvstore.ports.redis.service.master import SWITCH, master_names
from kvstore.types import NodeId, machine_of

if TYPE_CHECKING:
    from kvstore.ports.redis.resp.connection import Connection
    from kvstore.ports.redis.resp.port import RedisPort

log = logging.getLogger("kvstore.ports.redis.sentinel")

CHANNELS: Final = frozenset(
    b"+switch-master +sdown -sdown +odown -odown +sentinel +slave +reboot +slave-reconf-done "
    b"+replica-reconf-done".split()
)
_PATTERNS: Final = CHANNELS | {b"[-+]odown", b"switch-master"}
"""node-redis subscribes to such patterns, in one command with `[-+]sdown`."""
_DOWN: Final = b"+sdown"


@handles("sentinel|get-master-addr-by-name")
async def master_address(connection: Connection, arguments: Arguments) -> Reply:
    port, name = connection.port, arguments[0]
    if name not in master_names(port.backend.config) or (machine := await port.master.find()) is None:
        return NULL_ARRAY
    return [*_address(port, name, machine)]


@handles("sentinel|masters")
async def masters(connection: Connection, arguments: Arguments) -> Reply:
    return [await _master(connection.port, name) for name in master_names(connection.port.backend.config)]


@handles("sentinel|master")
async def master(connection: Connection, arguments: Arguments) -> Reply:
    return await _master(connection.port, _known(connection.port, arguments[0]))


@handles("sentinel|replicas")
@handles("sentinel|slaves")
async def replicas(connection: Connection, arguments: Arguments) -> Reply:
    """Lists none: every node reports the role `master`, and clients would refuse it as a replica."""
    _known(connection.port, arguments[0])
    return []


@handles("sentinel|sentinels")
async def sentinels(connection: Connection, arguments: Arguments) -> Reply:
    port = connection.port
    name, others = _known(port, arguments[0]), port.master.fitness.keys() - {machine_of(port.backend.view.me)}
    return [
        Map([b"name", _id(port, each), *_fields(port, name, each, b"sentinel")]) for each in sorted(others)
    ]


@handles("sentinel|myid")
async def own_id(connection: Connection, arguments: Arguments) -> Reply:
    return _id(connection.port, machine_of(connection.port.backend.view.me))


def is_for_events(kind: Kind, name: bytes) -> bool:
    """Whether Sentinel's clients subscribe to this. That needs no grant, and works without a majority."""
    if kind is Kind.PATTERN:
        return name in _PATTERNS or _asks_for_down(name)
    return kind is Kind.CHANNEL and name in CHANNELS


def announce(port: RedisPort, old: NodeId, new: NodeId) -> None:
    events: list[tuple[bytes, bytes]] = []
    for name in master_names(port.backend.config):
        events.append((_DOWN, b" ".join((b"master", name, *_address(port, name, old)))))
        events.append((SWITCH, b" ".join((name, *_address(port, name, old), *_address(port, name, new)))))
    for connection in list(port.connections.values()):
        subscriber = connection.subscriber
        for channel, text in events if subscriber.count else ():
            if channel in subscriber.names[Kind.CHANNEL]:
                subscriber.on_message(encode(Push([b"message", channel, text]), connection.protocol))
            for pattern in _patterns_for(channel, connection):
                subscriber.on_message(
                    encode(Push([b"pmessage", pattern, channel, text]), connection.protocol)
                )


def _patterns_for(channel: bytes, connection: Connection) -> list[bytes]:
    """The Java client Lettuce listens for Sentinel's events with the pattern `*`. Other clients with that
    pattern expect only published messages, so they get no event."""
    patterns = connection.subscriber.names[Kind.PATTERN]
    if channel == _DOWN:
        return list(filter(_asks_for_down, patterns))
    return [b"*"] if b"*" in patterns and b"Lettuce" in connection.labels["lib-name"] else []


def _asks_for_down(pattern: bytes) -> bool:
    is_candidate = pattern.endswith(b"sdown") and len(pattern) <= globs.PATTERN_BYTES_MAX
    return is_candidate and bool(globs.matcher(pattern)(_DOWN))


def send_clients_away(port: RedisPort, since_s: float, was_frozen: bool) -> None:
    """Closes connections that were opened at or after `since_s`. Clients look for another node after a close,
    but not after an error."""
    leaving = [
        each
        for each in port.connections.values()
        if each.opened_s >= since_s and not _may_stay(each, was_frozen)
    ]
    if count := sum(not each.is_ending for each in leaving):
        log.warning(
            "closing %d Redis connection(s), because this node %s and their clients may use another. If no "
            "program uses Sentinel, `redis.sentinel: false` keeps them open",
            count,
            "was frozen" if was_frozen else "is cut off",
        )
    for connection in leaving:
        connection.dismiss()


def _may_stay(connection: Connection, was_frozen: bool) -> bool:
    subscriber = connection.subscriber
    if connection.pipeline.used_databases:
        return False
    if subscriber.count:
        return was_frozen or subscriber.has_only_sentinels
    return connection.last_command.startswith("sentinel|")


async def _master(port: RedisPort, name: bytes) -> Map:
    if (machine := await port.master.find()) is None:
        raise CommandError("LOADING this node has not heard the other nodes yet")
    count = len(port.master.fitness)
    return Map([
        b"name", name, *_fields(port, name, machine, b"master"), b"role-reported", b"master",
        b"down-after-milliseconds", b"%d" % port.backend.config.timeouts.election_ms_max,
        b"config-epoch", b"%d" % port.master.epoch, b"num-slaves", b"0",
        b"num-other-sentinels", b"%d" % (count - 1), b"quorum", b"1",
    ])  # fmt: skip


def _fields(port: RedisPort, name: bytes, machine: NodeId, role: bytes) -> list[bytes]:
    host, number = _address(port, name, machine)
    flags = b"s_down," + role if port.master.is_down(machine) else role
    return [b"ip", host, b"port", number, b"runid", _id(port, machine), b"flags", flags]


def _id(port: RedisPort, machine: NodeId) -> bytes:
    return blake2b(port.backend.view.cluster_id() + machine.encode(), digest_size=20).hexdigest().encode()


def _known(port: RedisPort, name: bytes) -> bytes:
    if name not in (names := master_names(port.backend.config)):
        raise CommandError(b"ERR No such master with that name: expected " + b" or ".join(names))
    return name


def _address(port: RedisPort, name: bytes, machine: NodeId) -> tuple[bytes, bytes]:
    host, number = split_address(
        master_names(port.backend.config)[name].get(machine) or port.master.addresses[machine]
    )
    if host in ("0.0.0.0", "::") and (record := port.backend.view.node_records().get(machine)):
        host, _ = split_address(record.peer)
    return host.encode(), b"%d" % number
