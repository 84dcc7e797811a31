"""The types of replies, and their encoding in RESP2 and RESP3."""

from collections.abc import Iterator, Sequence
from typing import Final

from msgspec import Struct

_PARTS_IN_A_PIECE_MAX: Final = 2000
PIECE_BYTES: Final = 2 << 20


class Status(Struct, frozen=True):
    text: bytes


class Error(Struct, frozen=True):
    """An error reply. `text` begins with the error code, such as `ERR`."""

    text: bytes


class Double(Struct, frozen=True):
    value: float


class Verbatim(Struct, frozen=True):
    text: bytes


class Encoded(Struct, frozen=True):
    """A reply that is already encoded in the connection's protocol, such as the result of a script."""

    text: bytes


class NullArray(Struct, frozen=True):
    """The null array `*-1` of RESP2. In RESP3 it is encoded like `None`."""


class Map(Struct, frozen=True):
    """A map reply. `items` alternates keys and values."""

    items: Sequence[Reply]


class Pairs(Struct, frozen=True):
    """A list of pairs, given flat. RESP2 sends it flat, and RESP3 as an array of two-element arrays."""

    items: Sequence[Reply]


class Set(Struct, frozen=True):
    items: Sequence[Reply]


class Push(Struct, frozen=True):
    items: Sequence[Reply]


type _Simple = Status | Error | Double | Verbatim | NullArray
type Reply = bytes | int | _Simple | Encoded | Sequence[Reply] | Map | Pairs | Set | Push | None

OK: Final = Status(b"OK")
NULL_ARRAY: Final = NullArray()


class CommandError(Exception):
    """Ends a command with an error reply. The text begins with the code, such as `ERR`."""

    def __init__(self, text: str | bytes) -> None:
        super().__init__(text)
        self.reply = Error(text.encode() if isinstance(text, str) else text)


class WrongArity(CommandError):
    """The command has too many or too few arguments."""


class TooLarge(CommandError):
    """The command exceeded a limit that Redis does not have. Clients do not expect such an error halfway, so
    the whole MULTI or script around the command is undone."""


def encode(reply: Reply, protocol: int) -> bytes:
    if type(reply) is bytes:
        return b"$%d\r\n%b\r\n" % (len(reply), reply)
    if type(reply) is int:
        return b":%d\r\n" % reply
    if reply is OK:
        return b"+OK\r\n"
    if type(reply) is Encoded:
        return reply.text
    return b"".join(encode_in_pieces(reply, protocol))


def encode_in_pieces(reply: Reply, protocol: int) -> Iterator[bytes]:
    """Encodes a reply in pieces that take at most about a millisecond each, so that the caller can yield."""
    parts: list[bytes] = []
    unfinished: list[Iterator[Reply]] = [iter((reply,))]
    byte_count = 0
    while unfinished:
        for item in unfinished[-1]:
            if len(parts) >= _PARTS_IN_A_PIECE_MAX or byte_count >= PIECE_BYTES:
                yield b"".join(parts)
                parts, byte_count = [], 0
            if type(item) is bytes:
                parts.append(b"$%d\r\n%b\r\n" % (length := len(item), item))
                byte_count += length
                continue
            head, children = _open(item, protocol == 3)
            parts.append(head)
            if children is not None:
                unfinished.append(children)
                break
        else:
            unfinished.pop()
    yield b"".join(parts)


def format_double(value: float) -> bytes:
    return b"%.17g" % value


def _open(reply: Reply, is_resp3: bool) -> tuple[bytes, Iterator[Reply] | None]:
    """Returns a reply's first bytes, and an iterator over its nested replies if it has any."""
    match reply:
        case None:
            return b"_\r\n" if is_resp3 else b"$-1\r\n", None
        case int():
            return b":%d\r\n" % reply, None
        case Status(text):
            return b"+%b\r\n" % _one_line(text), None
        case Error(text):
            return b"-%b\r\n" % _one_line(text), None
        case Encoded(text):
            return text, None
        case NullArray():
            return b"_\r\n" if is_resp3 else b"*-1\r\n", None
        case Double(value):
            text = format_double(value)
            return b",%b\r\n" % text if is_resp3 else encode(text, 2), None
        case Verbatim(text):
            return b"=%d\r\ntxt:%b\r\n" % (len(text) + 4, text) if is_resp3 else encode(text, 2), None
        case Map(items) if is_resp3:
            return b"%%%d\r\n" % (len(items) // 2), iter(items)
        case Pairs(items) if is_resp3:
            return b"*%d\r\n" % (len(items) // 2), (items[at : at + 2] for at in range(0, len(items), 2))
        case Set(items) if is_resp3:
            return b"~%d\r\n" % len(items), iter(items)
        case Push(items) if is_resp3:
            return b">%d\r\n" % len(items), iter(items)
        case Map(items) | Pairs(items) | Set(items) | Push(items):
            return b"*%d\r\n" % len(items), iter(items)
        case _:
            return b"*%d\r\n" % len(reply), iter(reply)


def _one_line(text: bytes) -> bytes:
    return text.replace(b"\r", b" ").replace(b"\n", b" ")
