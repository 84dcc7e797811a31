"""The commands that set up or describe a connection: HELLO, AUTH, SELECT, PING, CLIENT and the like."""

import re
from collections.abc import Callable
from typing import TYPE_CHECKING, Final

from kvstore.ports.redis.engine.arguments import SYNTAX_ERROR, check_option_count, integer, integer_between
from kvstore.ports.redis.engine.audience import Kind
from kvstore.ports.redis.engine.replies import OK, CommandError, Map, Reply, Status, Verbatim
from kvstore.ports.redis.engine.table import Arguments, quoted, wrong_arity
from kvstore.ports.redis.resp.handlers import ANSWERED, Answered, handles
from kvstore.ports.redis.resp.server import REDIS_VERSION
from kvstore.ports.redis.service.checks import ANY_USER, is_admitted, may_see
from kvstore.ports.redis.service.wire import NATIVE_DB

if TYPE_CHECKING:
    from kvstore.ports.redis.resp.connection import Connection

LABEL_BYTES_MAX: Final = 1024
_LABEL: Final = re.compile(rb"[!-~]*+")


@handles("hello")
async def hello(connection: Connection, arguments: Arguments) -> Reply:
    protocol = connection.protocol
    if arguments:
        wanted = integer(arguments[0], "ERR Protocol version is not an integer or out of range")
        if wanted not in (2, 3):
            raise CommandError("NOPROTO unsupported protocol version")
        protocol = 2 if wanted == 2 else 3
    login, name, at = None, None, 1
    while at < len(arguments):
        option = arguments[at].lower()
        if option == b"auth" and at + 2 < len(arguments):
            login, at = arguments[at + 1 : at + 3], at + 3
        elif option == b"setname" and at + 1 < len(arguments):
            name, at = _valid_label(arguments[at + 1], "Client names"), at + 2
        else:
            raise CommandError(b"ERR Syntax error in HELLO option '%b'" % quoted(arguments[at]))
    if login is not None:
        await auth(connection, login)
    if not is_admitted(connection.caller):
        raise CommandError(
            "NOAUTH HELLO must be called with the client already authenticated, otherwise the HELLO AUTH "
            "<user> <pass> option can be used to authenticate the client and select the RESP protocol "
            "version at the same time"
        )
    if name is not None:
        connection.labels["name"] = name
    connection.protocol = protocol
    view = connection.port.backend.view
    role = b"replica" if view.standby() or view.switches_to() else b"master"
    return Map([
        b"server", b"redis", b"version", REDIS_VERSION.encode(), b"proto", protocol, b"id", connection.id,
        b"mode", b"standalone", b"role", role, b"modules", [],
    ])  # fmt: skip


@handles("auth")
async def auth(connection: Connection, arguments: Arguments) -> Reply:
    if len(arguments) > 2:
        raise CommandError(SYNTAX_ERROR)
    user = arguments[0] if len(arguments) == 2 else ANY_USER
    connection.credentials = await connection.port.checks.log_in(connection.credentials, user, arguments[-1])
    connection.authorize_again()
    return OK


@handles("select")
async def select(connection: Connection, arguments: Arguments) -> Reply:
    connection.database = database_of(arguments[0])
    return OK


def database_of(word: bytes) -> int:
    database = integer(word)
    if not -(1 << 31) <= database < 1 << 31:
        raise CommandError("ERR value is out of range, value must between -2147483648 and 2147483647")
    if not 0 <= database <= NATIVE_DB:
        raise CommandError("ERR DB index is out of range")
    return database


@handles("ping")
async def ping(connection: Connection, arguments: Arguments) -> Reply:
    if len(arguments) > 1:
        raise wrong_arity("ping")
    if connection.subscriber.count and connection.protocol == 2:
        return [b"pong", b"".join(arguments)]
    return arguments[0] if arguments else Status(b"PONG")


@handles("echo")
async def echo(connection: Connection, arguments: Arguments) -> Reply:
    return arguments[0]


@handles("reset")
async def reset(connection: Connection, arguments: Arguments) -> Reply:
    connection.transaction.clear()
    await connection.subscriber.leave_all()
    connection.credentials = (None, *connection.credentials[1:])
    connection.database, connection.protocol, connection.labels["name"] = 0, 2, b""
    return Status(b"RESET")


@handles("quit")
async def close(connection: Connection, arguments: Arguments) -> Answered:
    await connection.subscriber.leave_all()
    connection.reply(OK)
    connection.close()
    return ANSWERED


# ---- CLIENT --------------------------------------------------------------------------------------


@handles("client|id")
async def client_id(connection: Connection, arguments: Arguments) -> Reply:
    return connection.id


@handles("client|getname")
async def get_name(connection: Connection, arguments: Arguments) -> Reply:
    return connection.labels["name"] or None


@handles("client|setname")
async def set_name(connection: Connection, arguments: Arguments) -> Reply:
    connection.labels["name"] = _valid_label(arguments[0], "Client names")
    return OK


@handles("client|setinfo")
async def set_library(connection: Connection, arguments: Arguments) -> Reply:
    label = arguments[0].lower().decode("latin-1")
    if label not in ("lib-name", "lib-ver"):
        raise CommandError(b"ERR Unrecognized option '%b'" % quoted(arguments[0]))
    connection.labels[label] = _valid_label(arguments[1], label)
    return OK


def _valid_label(label: bytes, what: str) -> bytes:
    if len(label) > LABEL_BYTES_MAX:
        raise CommandError(f"ERR {what} cannot have more than {LABEL_BYTES_MAX} bytes")
    if not _LABEL.fullmatch(label):
        raise CommandError(f"ERR {what} cannot contain spaces, newlines or special characters.")
    return label


@handles("client|info")
async def describe(connection: Connection, arguments: Arguments) -> Reply:
    return Verbatim(_client_info(connection))


@handles("client|list")
async def list_clients(connection: Connection, arguments: Arguments) -> Reply:
    """Lists connections to this node. Only an administrator sees those of other users."""
    connections, caller = connection.port.connections, connection.caller
    option = arguments[0].lower() if arguments else None
    if option is None:
        chosen = list(connections.values())
    elif option == b"type" and len(arguments) == 2:
        kind = _parse_type(arguments[1])
        chosen = [each for each in connections.values() if _type_of(each) == kind]
    elif option == b"id" and len(arguments) > 1:
        ids = []
        for word in dict.fromkeys(arguments[1:]):
            ids.append(integer(word, "ERR Invalid client ID"))
            await connection.pause()
        chosen = [connections[number] for number in ids if number in connections]
    else:
        raise CommandError(SYNTAX_ERROR)
    lines = []
    for each in chosen:
        if may_see(caller, each.caller.name):
            lines.append(_client_info(each))
        await connection.pause()
    return Verbatim(b"".join(lines))


@handles("client|kill")
async def kill(connection: Connection, arguments: Arguments) -> Reply | Answered:
    """Closes connections to this node. Only an administrator closes those of other users."""
    is_old_form = len(arguments) == 1
    filters = {b"addr": arguments[0], b"skipme": b"no"} if is_old_form else _parse_filters(arguments)
    skips_me, caller = filters.pop(b"skipme") == b"yes", connection.caller
    killed_count, kills_itself = 0, False
    for each in list(connection.port.connections.values()):
        is_chosen = each.is_open and all(_FILTERS[name](each) == value for name, value in filters.items())
        if is_chosen and may_see(caller, each.caller.name):
            if each is not connection:
                # `close` first sends the buffered replies, so a client that has stopped reading would keep
                # its socket open. Drop such a client instead.
                (each.drop if each.socket.is_paused else each.close)()
                killed_count += 1
            elif not skips_me:
                kills_itself = True
        await connection.pause()
    if is_old_form and not (killed_count or kills_itself):
        raise CommandError("ERR No such client")
    reply = OK if is_old_form else killed_count + kills_itself
    if not kills_itself:
        return reply
    connection.reply(reply)
    connection.close()
    return ANSWERED


def _parse_filters(words: Arguments) -> dict[bytes, bytes]:
    check_option_count(words)
    filters = {b"skipme": b"yes"}
    for at in range(0, len(words), 2):
        match words[at].lower(), *words[at + 1 : at + 2]:
            case b"id", word:
                filters[b"id"] = b"%d" % integer_between(
                    word, 1, error="ERR client-id should be greater than 0"
                )
            case b"type", word:
                filters[b"type"] = _parse_type(word)
            case b"skipme", word if word.lower() in (b"yes", b"no"):
                filters[b"skipme"] = word.lower()
            case name, word if name in _FILTERS:
                filters[name] = word
            case _:
                raise CommandError(SYNTAX_ERROR)
    return filters


def _parse_type(word: bytes) -> bytes:
    if word.lower() not in (b"normal", b"pubsub", b"master", b"replica", b"slave"):
        raise CommandError(b"ERR Unknown client type '%b'" % quoted(word))
    return word.lower()


def _type_of(connection: Connection) -> bytes:
    return b"pubsub" if connection.subscriber.count else b"normal"


_FILTERS: Final[dict[bytes, Callable[[Connection], bytes]]] = {
    b"id": lambda each: b"%d" % each.id,
    b"type": _type_of,
    b"addr": lambda each: each.address.encode(),
    b"laddr": lambda each: each.port.address.encode(),
    b"user": lambda each: each.caller.name.encode() or ANY_USER,
}
"""For each filter of CLIENT KILL, a function that gives a connection's value as CLIENT LIST shows it."""


def _client_info(connection: Connection) -> bytes:
    """Returns a line of CLIENT LIST. Clients expect all of Redis' fields, so unused ones are 0 or -1."""
    now_s, transaction, subscriber = connection.port.now(), connection.transaction, connection.subscriber
    labels = {name: text.decode() for name, text in connection.labels.items()}
    flags = "P" * bool(subscriber.count) + "x" * transaction.is_open + "b" * connection.pipeline.is_blocked
    input_bytes, unsent_bytes = connection.input_bytes, connection.unsent_bytes
    return (
        f"id={connection.id} addr={connection.address} "
        f"laddr={connection.port.address} fd=-1 name={labels['name']} "
        f"age={int(now_s - connection.opened_s)} idle={int(now_s - connection.active_s)} "
        f"flags={flags or 'N'} db={connection.database} sub={len(subscriber.names[Kind.CHANNEL])} "
        f"psub={len(subscriber.names[Kind.PATTERN])} ssub={len(subscriber.names[Kind.SHARD])} "
        f"multi={len(transaction.commands) if transaction.is_open else -1} qbuf={input_bytes} qbuf-free=0 "
        f"argv-mem=0 multi-mem={transaction.byte_count} obl=0 oll=0 omem={unsent_bytes} "
        f"tot-mem={input_bytes + transaction.byte_count + unsent_bytes} events=r "
        f"cmd={connection.last_command} user={connection.caller.name or ANY_USER.decode()} redir=-1 "
        f"resp={connection.protocol} lib-name={labels['lib-name']} lib-ver={labels['lib-ver']}\n"
    ).encode()
