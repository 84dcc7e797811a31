"""HTTP/2 without gRPC: compared with the libraries `h2` and `hpack`, and fed with damaged input."""

import logging
import struct
from collections import Counter, defaultdict
from random import Random

import hpack
import pytest
from h2 import events
from h2.config import H2Configuration
from h2.connection import H2Connection
from h2.exceptions import ProtocolError

from kvstore.ports.etcd.held_bytes import HeldBytes
from kvstore.ports.etcd.transport import http2
from kvstore.ports.etcd.transport.frames import Violation
from kvstore.ports.etcd.transport.header_blocks import BlockDecoder, encode
from tests.support import http2_frames as wire
from tests.support.api_node import StubRuntime
from tests.support.http2_frames import credit, data, frame, headers, opening, reset

LIMITS = http2.Limits(header_bytes_max=32_768, header_s=10, body_s=30, write_s=30, write_bytes_min=65_536)
REQUEST = [(b":method", b"POST"), (b":scheme", b"http"), (b":path", b"/"), (b":authority", b"a")]
HEAD, TAIL = encode((b":status", b"200")), encode((b"grpc-status", b"0"))
PROTOCOL, INTERNAL, FLOW_CONTROL, CLOSED, SIZE = 1, 2, 3, 5, 6
OPEN, ENDED = headers(1, "/"), headers(1, "/") + data(1, b"", ends=True)


def seeded(count):
    more = pytest.param(range(count, 10 * count), marks=pytest.mark.slow, id="many")
    return pytest.mark.parametrize("seeds", [pytest.param(range(count), id="few"), more])


class Server(wire.Received):
    """A connection whose streams keep their input, and answer only when a test says so."""

    def __init__(self, first=b""):
        super().__init__()
        self.runtime, self.held = StubRuntime(), HeldBytes(1 << 30)
        self.requests, self.output, self.is_closed = {}, b"", False
        self.http2 = http2.Http2(self, self.runtime, LIMITS, self.held, self._on_stream)
        self.streams = self.http2.streams
        self.send(first)

    def send(self, content):
        self.http2.receive(content)
        self.runtime.turn()

    def answer(self, number, content):
        if not self.http2.try_answer(self.streams[number], HEAD, content, TAIL):
            self.streams[number].send(HEAD, (content,), TAIL)

    def window_of(self, stream):
        return min(self.http2._send_window, self.http2._initial_window + stream.window_change)

    def _on_stream(self, stream, fields, size):
        stream.receiver, self.requests[stream.id] = self, fields

    def write(self, content):
        assert not self.is_closed
        self.output += content
        self.feed(content)

    def hang_up(self, *, is_dropped):
        self.is_closed = True

    def hold_input(self, is_held=None):
        pass

    on_input = on_writable = on_gone = hold_input


def setting(name, value):
    return frame(wire.SETTINGS, content=struct.pack(">HI", name, value))


def random_fields(rng):
    names = (b"token", b"grpc-timeout", b"user-agent", b"x-%d" % rng.randrange(99))
    values = (b"1", b"%du" % rng.randrange(99), rng.randbytes(rng.choice((3, 3, 3, 130))))
    return [(rng.choice(names), rng.choice(values), rng.random() < 0.2) for _ in range(rng.randrange(6))]


def damaged(rng, content):
    at = rng.randrange(len(content) + 1)
    added = rng.choice((b"", b"\0", b"\x20", b"\x80", b"\xff", rng.randbytes(1), rng.randbytes(1)))
    return content[:at] + added + content[at + rng.choice((0, 1, 1, 1)) :]


def padded(rng, kind, flags, number, content):
    if rng.random() < 0.3:
        count = rng.randrange(9)
        flags, content = flags | 8, bytes([count]) + content + bytes(count)
    return frame(kind, flags, number, content)


def header_frames(rng, number, block, flags):
    cut = rng.choice((len(block), rng.randrange(len(block) + 1)))
    first, rest = block[:cut], block[cut:]
    if rng.random() < 0.2:
        flags, first = flags | 0x20, bytes(5) + first
    if not rest:
        return padded(rng, wire.HEADERS, flags | wire.END_HEADERS, number, first)
    return padded(rng, wire.HEADERS, flags, number, first) + frame(wire.CONTINUATION, 4, number, rest)


def conversation(rng, open_streams):
    """Yields what a client sends, of which some breaks the protocol. It leaves out the cases in which `h2` is
    more lenient than the RFC; `test_a_violation_ends_the_connection` has those."""
    encoder, last = hpack.Encoder(), -1
    for _ in range(30):
        if not open_streams or rng.random() < 0.25:
            last += 2
            yield header_frames(rng, last, encoder.encode(REQUEST + random_fields(rng)), rng.random() < 0.2)
            continue
        used, live = rng.randrange(1, last + 1, 2), rng.choice(list(open_streams))
        kind = rng.choice((wire.DATA, wire.PRIORITY, wire.RST_STREAM, wire.PING, wire.WINDOW_UPDATE, 77))
        payload = bytes(rng.choices((0, 0, 1, 9), k=rng.choice((0, 4, 5, 8))))
        usual = (
            padded(rng, wire.DATA, rng.random() < 0.3, used, rng.randbytes(rng.randrange(50))),
            padded(rng, wire.DATA, 0, live | 1 << 31, b"the reserved bit is ignored"),
            credit(rng.choice((0, used)), rng.randrange(1, 999)),
            setting(rng.choice((1, 3, 4, 6, 99)), rng.randrange(99_999)),
            frame(wire.PING, rng.randrange(4), 0, rng.randbytes(8)),
            rng.choice((reset(used), header_frames(rng, live, TAIL, wire.END_STREAM))),
        )
        doubtful = (
            frame(kind, rng.randrange(256), rng.choice((0, used)), payload),
            frame(wire.SETTINGS, rng.randrange(2), rng.choice((0, 0, used)), bytes(rng.choice((0, 5, 6)))),
            setting(
                rng.choice((2, 4, 5)), rng.choice((1, 16_383, 16_384, 1 << 24, wire.WINDOW_MAX, 1 << 31))
            ),
            credit(
                rng.choice((0, used, last + 2)), rng.choice((0, wire.WINDOW_MAX - 65_535, wire.WINDOW_MAX))
            ),
            frame(wire.PRIORITY, 0, used, struct.pack(">IB", live, 0)),
            header_frames(rng, rng.choice((0, live, last + 1)), TAIL, 0),
            frame(wire.HEADERS, 0, last + 2) + rng.choice(usual),
            frame(rng.choice((wire.CONTINUATION, wire.PUSH_PROMISE)), 4, live, b"\0\0\0\2"),
            data(last + 2, b""),
        )
        yield rng.choice(doubtful if rng.random() < 0.1 else usual)


@seeded(60)
def test_frames_mean_the_same_as_to_a_server_of_h2(seeds):
    refused_count = 0
    for seed in seeds:
        rng, first = Random(seed), wire.PREFACE + frame(wire.SETTINGS)
        options = {"validate_inbound_headers": False, "normalize_inbound_headers": False}
        ours, theirs = Server(first), H2Connection(H2Configuration(client_side=False, **options))
        theirs.initiate_connection()
        theirs.receive_data(first)
        requests, bodies, ended, output = {}, defaultdict(bytes), set(), wire.Received()
        for sent in conversation(rng, ours.streams):
            where, cut = f"seed {seed}: {sent.hex()}", rng.randrange(len(sent))
            ours.send(sent[:cut])
            ours.send(sent[cut:])
            try:
                happened = theirs.receive_data(sent)
            except ProtocolError:
                assert ours.is_closed, where
                assert ours.goaways[0][1] not in (0, INTERNAL), where
                refused_count += 1
                break
            for event in happened:
                if isinstance(event, events.RequestReceived):
                    requests[event.stream_id] = dict(event.headers)
                elif isinstance(event, events.DataReceived):
                    bodies[event.stream_id] += event.data
                elif isinstance(event, events.StreamEnded):
                    ended.add(event.stream_id)
            output.feed(theirs.data_to_send())
            assert (ours.goaways, ours.requests) == ([], requests), where
            assert {
                number: (each.inbox, each.is_input_ended, ours.window_of(each))
                for number, each in ours.streams.items()
            } == {
                number: (bodies[number], number in ended, theirs.local_flow_control_window(number))
                for number, each in theirs.streams.items()
                if each.open
            }, where
            assert replies(ours) == replies(output), where
    assert len(seeds) / 10 < refused_count < len(seeds) * 9 / 10


def replies(received):
    """The acknowledgements, and the first reset of each stream."""
    acks = [each for each in received.frames if each[0] in (wire.PING, wire.SETTINGS) and each[1]]
    return acks, dict(reversed(received.of_kind(wire.RST_STREAM)))


@seeded(10)
def test_a_client_of_h2_gets_whole_answers_while_it_changes_its_windows_and_table(seeds):
    """`h2` raises if a frame exceeds a window or its size, or does not fit the state of its stream."""
    for seed in seeds:
        rng, server, client = Random(seed), Server(), H2Connection()
        client.initiate_connection()
        wanted, got, ended = {}, defaultdict(bytes), set()
        exchange(client, server, got, ended)
        for number in range(1, 40, 2):
            if rng.random() < 0.3:
                client.update_settings({rng.choice((1, 4, 4)): rng.choice((0, 100, 20_000, 200_000))})
            if waiting := sorted(wanted.keys() - ended):
                client.increment_flow_control_window(rng.randrange(1, 99_999), rng.choice((None, *waiting)))
            client.send_headers(number, REQUEST, end_stream=rng.random() < 0.8)
            exchange(client, server, got, ended)
            wanted[number] = rng.randbytes(rng.choice((1, 100, 101, 101, 16_384, 16_385, 70_000)))
            server.answer(number, wanted[number])
            exchange(client, server, got, ended)
        client.update_settings({4: 1 << 20})
        client.increment_flow_control_window(1 << 24)
        exchange(client, server, got, ended)
        assert (got == wanted, ended, server.held.total) == (True, set(wanted), 0), f"seed {seed}"


def exchange(client, server, got, ended):
    server.send(client.data_to_send())
    output, server.output = server.output, b""
    for event in client.receive_data(output):
        if isinstance(event, events.DataReceived):
            got[event.stream_id] += event.data
        elif isinstance(event, events.StreamEnded):
            ended.add(event.stream_id)


def test_a_repeated_header_block_is_read_by_the_table_of_the_moment():
    rng, encoder, ours = Random(1), hpack.Encoder(), BlockDecoder(1100)
    for _ in range(2000):
        if rng.random() < 0.02:
            encoder.header_table_size = rng.choice((0, 40, 80, 4096))
        fields = {b"token": b"%d" % rng.randrange(4)}
        assert ours.decode(encoder.encode(fields)) == (fields, 38)


@seeded(20)
def test_header_blocks_mean_the_same_as_to_hpack(seeds):
    for seed in seeds:
        rng, encoder, ours, theirs = Random(seed), hpack.Encoder(), BlockDecoder(1100), hpack.Decoder(1100)
        whole_count = rng.randrange(100)
        for count in range(200):
            if rng.random() < 0.02:
                encoder.header_table_size = rng.choice((0, 100, 4095, 4096, 4097))
            block = encoder.encode(REQUEST + random_fields(rng), huffman=rng.random() < 0.5)
            block = block if count < whole_count else damaged(rng, block)
            try:
                fields = theirs.decode(block, raw=True)
            except hpack.HPACKError:
                with pytest.raises(Violation):
                    ours.decode(block)
                break
            size = sum(len(name + value) + 32 for name, value in fields)
            assert ours.decode(block) == (dict(fields), size), f"seed {seed}"


@seeded(150)
def test_damaged_frames_neither_raise_nor_leak(seeds):
    codes = Counter()
    for seed in seeds:
        rng = Random(seed)
        server = Server(opening(rng.choice((0, 10, 65_535))))
        for sent in conversation(rng, server.streams):
            server.http2.receive(damaged(rng, sent) if rng.random() < 0.15 else sent)
            if server.is_closed:
                break
            if server.streams and rng.random() < 0.3:
                server.answer(rng.choice(list(server.streams)), bytes(rng.choice((5, 20_000))))
            if rng.random() < 0.5:
                server.http2.set_paused(rng.random() < 0.2)
                server.runtime.turn()
        server.http2.on_lost()
        server.runtime.turn()
        codes.update(code for _, code, _ in server.goaways)
        assert (codes[INTERNAL], server.held.total, server.held.unsent) == (0, 0, 0), f"seed {seed}"
    assert len(codes) >= 4


VIOLATIONS = {
    "reset of an idle stream": (reset(1), PROTOCOL),
    "window of an even stream": (headers(3, "/") + credit(2, 1), PROTOCOL),
    "falling id": (headers(3, "/") + OPEN, PROTOCOL),
    "id used again": (OPEN + reset(1) + OPEN, CLOSED),
    "short goaway": (frame(wire.GOAWAY, content=bytes(7)), SIZE),
    "goaway of a stream": (frame(wire.GOAWAY, 0, 1, bytes(8)), PROTOCOL),
    "padding over the priority": (frame(wire.HEADERS, 0x2C, 1, b"\1" + bytes(5)), PROTOCOL),
    "beyond the stream's window": (OPEN + data(1, bytes(1 << 20)) + frame(0, 8, 1, b"\0"), FLOW_CONTROL),
    "overflow by a setting": (OPEN + credit(1, 1) + setting(4, wire.WINDOW_MAX), FLOW_CONTROL),
    "long body": (headers(1, "/", content_length="1") + data(1, b"ab"), PROTOCOL),
    "short body": (headers(1, "/", content_length="3") + data(1, b"ab", ends=True), PROTOCOL),
    "huge length": (headers(1, "/", content_length="9" * 5000), PROTOCOL),
    "endless integer": (frame(wire.HEADERS, 4, 1, b"\x3f" + b"\x80" * 9 + b"\0"), 9),
}


@pytest.mark.parametrize("name", VIOLATIONS)
def test_a_violation_ends_the_connection(name):
    server, (sent, code) = Server(opening(10)), VIOLATIONS[name]
    server.send(sent)
    assert ([each[1] for each in server.goaways], server.is_closed, server.held.total) == ([code], True, 0)


def test_a_connection_begins_with_settings_and_the_default_window():
    assert Server(wire.PREFACE + OPEN).goaways[0][1] == PROTOCOL
    assert Server(opening() + OPEN + data(1, bytes(65_535))).goaways == []
    assert Server(opening() + OPEN + data(1, bytes(65_536))).goaways[0][1] == FLOW_CONTROL


def test_frames_that_cross_a_reset_are_ignored_but_their_headers_are_decoded():
    server, encoder = Server(opening() + OPEN), hpack.Encoder()
    server.answer(1, b"early")
    server.runtime.turn()
    trailers, request = (frame(wire.HEADERS, 5, each, encoder.encode({"a": "b"})) for each in (1, 3))
    server.send(data(1, b"late") + credit(1, 1) + trailers + reset(1) + request)
    assert (server.of_kind(wire.RST_STREAM), server.requests[3]) == ([(1, bytes(4))], {b"a": b"b"})


def test_only_the_latest_resets_are_remembered(monkeypatch):
    monkeypatch.setattr(http2, "STREAMS_MAX", 2)
    server = Server(opening() + headers(9, "/") + b"".join(data(each, b"") for each in (1, 3, 5, 7)))
    assert list(server.http2._reset_ids) == [5, 7]


def test_a_bug_in_a_receiver_ends_only_its_connection(caplog):
    server = Server(opening())
    server.on_input = lambda: 1 / 0
    server.send(ENDED)
    assert (server.goaways[0][:2], server.held.total) == ((1, INTERNAL), 0)
    assert logging.ERROR in [each.levelno for each in caplog.records]
