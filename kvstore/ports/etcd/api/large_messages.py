"""Encodes a large answer in pieces, each of which takes little time. The protobuf library would encode it all
at once, even just to compute its size."""

from collections.abc import Awaitable, Callable
from typing import Final

from kvstore.ports.etcd.api.encoding import varint
from kvstore.ports.etcd.api.messages import Message, pb

LARGE_BYTES: Final = 1 << 20
"""An answer above this size is encoded in pieces."""
PIECE_BYTES: Final = 1 << 16
CONTAINERS: Final = (pb.RangeResponse, pb.DeleteRangeResponse, pb.TxnResponse, pb.ResponseOp)
"""The messages that may hold any number of keys."""
_LENGTH_DELIMITED: Final = 2


async def protobuf_pieces(message: Message, pause: Callable[[], Awaitable[None]]) -> list[bytes]:
    """Encode the message with pauses. Joined, the pieces equal `message.SerializeToString()`. `message` must
    be one of `CONTAINERS`."""
    pieces: list[bytes] = []
    piece = bytearray()
    for field, value in message.ListFields():
        if field.message_type is None:
            piece += type(message)(**{field.name: value}).SerializeToString()
            continue
        tag = varint(field.number << 3 | _LENGTH_DELIMITED)
        for each in (value,) if hasattr(value, "ListFields") else value:
            if isinstance(each, CONTAINERS):
                inner = await protobuf_pieces(each, pause)
                pieces += (b"".join((piece, tag, varint(sum(map(len, inner))))), *inner)
                piece.clear()
                await pause()
                continue
            content = each.SerializeToString()
            piece += tag + varint(len(content)) + content
            if len(piece) >= PIECE_BYTES:
                pieces.append(bytes(piece))
                piece.clear()
                await pause()
    return [*pieces, bytes(piece)]
