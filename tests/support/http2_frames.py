"""A gRPC client that builds its frames by hand, so that it can also build wrong ones."""

import struct
from collections import defaultdict

from hpack import Decoder, Encoder

from kvstore.ports.etcd.api.messages import pb
from kvstore.ports.etcd.api.methods import METHODS
from kvstore.ports.etcd.transport.frames import PREFACE

DATA, HEADERS, PRIORITY, RST_STREAM, SETTINGS, PUSH_PROMISE, PING, GOAWAY, WINDOW_UPDATE, CONTINUATION = (
    range(10)
)
END_STREAM, END_HEADERS = 1, 4
WINDOW_MAX = (1 << 31) - 1


def frame(kind, flags=0, stream=0, content=b""):
    return struct.pack(">IBI", len(content) << 8 | kind, flags, stream) + content


def opening(window=WINDOW_MAX):
    """The preface, with `window` for each stream and the largest window for the connection."""
    return PREFACE + frame(SETTINGS, content=struct.pack(">HI", 4, window)) + credit(0, WINDOW_MAX - 65_535)


def credit(stream, count):
    return frame(WINDOW_UPDATE, 0, stream, struct.pack(">I", count))


def reset(stream):
    return frame(RST_STREAM, 0, stream, struct.pack(">I", 8))


def headers(stream, name, **more):
    """`name` is a method or a path."""
    path = METHODS[name].grpc_path if name in METHODS else name
    fields = {":method": "POST", ":scheme": "http", ":path": path, "content-type": "application/grpc"}
    fields |= {key.replace("_", "-"): value for key, value in more.items()}
    block = Encoder().encode([(key, value, True) for key, value in fields.items()], huffman=False)
    return frame(HEADERS, END_HEADERS, stream, block)


def prefixed(message):
    content = message.SerializeToString()
    return struct.pack(">BI", 0, len(content)) + content


def data(stream, content, *, ends=False):
    pieces = [content[at : at + 16_384] for at in range(0, len(content), 16_384)] or [b""]
    return b"".join(
        frame(DATA, ends and at == len(pieces), stream, each) for at, each in enumerate(pieces, 1)
    )


def unary(stream, name, request, **more):
    return headers(stream, name, **more) + data(stream, prefixed(request), ends=True)


class Received:
    """What the server has sent."""

    def __init__(self):
        self.frames = []
        self.fields = defaultdict(dict)
        self.content = defaultdict(bytes)
        self.goaways = []
        """The last stream id, the error code and the text of each."""
        self._decoder = Decoder()
        self._decoder.max_allowed_table_size = 1 << 32
        self._rest = b""

    def feed(self, content):
        content, at = self._rest + content, 0
        while at + 9 <= len(content):
            word, flags, stream = struct.unpack_from(">IBI", content, at)
            end = at + 9 + (word >> 8)
            if end > len(content):
                break
            self._take(word & 0xFF, flags, stream, content[at + 9 : end])
            at = end
        self._rest = content[at:]

    def _take(self, kind, flags, stream, content):
        self.frames.append((kind, flags, stream, content))
        if kind == HEADERS:
            self.fields[stream].update(self._decoder.decode(content))
        elif kind == DATA:
            self.content[stream] += content
        elif kind == GOAWAY:
            self.goaways.append((*struct.unpack_from(">II", content), content[8:].decode()))

    def status(self, stream):
        """None while the call is not over."""
        fields = self.fields[stream]
        return (
            (int(fields["grpc-status"]), fields.get("grpc-message", "")) if "grpc-status" in fields else None
        )

    def messages(self, stream, kind):
        found, content = [], self.content[stream]
        while content:
            end = 5 + int.from_bytes(content[1:5])
            found.append(kind.FromString(content[5:end]))
            content = content[end:]
        return found

    def of_kind(self, kind):
        return [(stream, content) for each, _, stream, content in self.frames if each == kind]


def damaged_conversation(rng):
    """Valid calls, mixed with random frames, and with some bytes changed."""
    put = pb.PutRequest(key=b"fuzz", value=rng.randbytes(rng.choice((1, 20_000))))
    txn = pb.TxnRequest(compare=[{"key": b"fuzz", "version": 1}], success=[{"request_put": {"key": b"fuzz"}}])
    watch = pb.WatchRequest(create_request={"key": b"fuzz"})
    pieces = []
    for stream in range(1, rng.randrange(3, 24), 2):
        other = rng.randrange(stream + 3)
        choices = (
            unary(stream, "Put", put, grpc_timeout="5S"),
            unary(stream, "Txn", txn),
            unary(stream, rng.choice(sorted(METHODS)), rng.choice((put, txn, watch))),
            headers(stream, rng.choice(("Watch", "LeaseKeepAlive"))) + data(stream, prefixed(watch) * 2),
            unary(stream, "Range", pb.RangeRequest(key=b"fuzz")) + reset(rng.choice((stream, other or 1))),
            data(other, rng.randbytes(rng.randrange(8)), ends=rng.random() < 0.5),
            frame(SETTINGS, content=struct.pack(">HI", rng.randrange(8), rng.choice((0, 1, 20_000)))),
            frame(rng.randrange(12), rng.randrange(64), other, rng.randbytes(rng.choice((0, 4, 5, 8, 30)))),
        )
        piece = bytearray(rng.choices(choices, (4, 4, 4, 4, 4, 1, 2, 1))[0])
        if rng.random() < 0.2:
            piece[rng.randrange(min(len(piece), 160))] = rng.randrange(256)
        pieces.append(piece)
    return opening(rng.choice((0, 10, WINDOW_MAX // 2))) + b"".join(pieces)
