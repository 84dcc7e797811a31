"""gRPC and HTTP/2 without a socket: calls, flow control, stopping, and peers that misbehave.

Bad frames, floods and slow peers cost only their own connection to the etcd port, and no client is told to
repeat a write.
"""

import gc
import gzip
import json
import logging
import struct
from collections import Counter
from random import Random

import pytest

from kvstore.base.config import Limits
from kvstore.base.config.settings import EtcdSettings
from kvstore.errors import Overloaded
from kvstore.ports.etcd import dispatch
from kvstore.ports.etcd.api.encoding import varint
from kvstore.ports.etcd.api.messages import pb
from kvstore.ports.etcd.api.methods import METHODS, Handler
from kvstore.ports.etcd.api.parsing import parse
from kvstore.ports.etcd.api.status import Status
from kvstore.ports.etcd.held_bytes import HeldBytes
from kvstore.ports.etcd.transport import frame_meter, grpc, http2
from kvstore.store import commands
from kvstore.store.etcd import pages
from kvstore.store.etcd.tree import PARTS_MAX
from kvstore.store.kv.ops import CompactHistory
from tests.support import http2_frames as wire
from tests.support.etcd_calls import EtcdNode
from tests.support.grpc_peer import LIMITS, Peer
from tests.support.http2_frames import credit, data, frame, headers, opening, prefixed, reset, unary
from tests.support.shares import few, few_rows

PUT = pb.PutRequest(key=b"a", value=b"1")
GET = pb.RangeRequest(key=b"a")
PING = frame(wire.PING, content=b"12345678")
DEFAULTS = wire.PREFACE + frame(wire.SETTINGS)
CALM = 11


@pytest.fixture
def node(caplog):
    """Its keepalive stream echoes ids, and answers an id above 1000 with a message of that size."""

    async def echo(call):
        node.streams.append(call)
        while (request := await call.receive()) is not None:
            large = pb.PutResponse(prev_kv={"value": bytes(request.ID)}) if request.ID > 1000 else None
            call.send(large or pb.LeaseKeepAliveResponse(ID=request.ID))

    node = EtcdNode()
    node.streams = []
    node.port._handlers["LeaseKeepAlive"] = Handler(echo, False)
    yield node
    assert [each for each in caplog.get_records("call") if each.levelno >= logging.ERROR] == []


@pytest.fixture
def little_credit(monkeypatch):
    monkeypatch.setattr(frame_meter, "CREDIT_MAX", 300)


def renewal(number):
    return prefixed(pb.LeaseKeepAliveRequest(ID=number))


def delimited(tag, content):
    return tag + varint(len(content)) + content


@pytest.mark.parametrize(
    "content",
    [
        b"\x0a\x00" * 70_000,
        delimited(b"\x12", delimited(b"\x22", b"\x0a\x00" * 70_000)),
        delimited(b"\x12", b"\x0a\x00\x12\x00" * 35_000),
        b"\x78\x81\x01\x7d1234\x7912345678" + b"\x0a\x00" * 70_000 + b"\x12\x03\x22\x01\xff",
    ],
    ids=["compares", "nested", "one op many times", "among unknown and malformed fields"],
)
def test_a_txn_with_too_many_messages_is_refused_unparsed(node, content):
    peer, packed = Peer(node), gzip.compress(content + b"\xff")  # The parser would refuse the last byte.
    message = struct.pack(">BI", 1, len(packed)) + packed
    peer.send(headers(1, "Txn", grpc_encoding="gzip") + data(1, message, ends=True))
    assert peer.status(1) == (3, "etcdserver: too many operations in txn request")


def test_the_largest_txn_and_values_that_look_like_messages_are_parsed():
    put = {"request_put": {"key": b"a", "value": b"\x0a\x00" * 20, "prev_kv": True}}
    txn = pb.TxnRequest(success=[put] * (PARTS_MAX - 1))
    assert parse(pb.TxnRequest, txn.SerializeToString()) == txn
    with pytest.raises(Status, match="more than 20000 fields"):
        parse(pb.WatchRequest, b"\x12\x00\x0a\x00" * 35_000)


def test_calls_are_answered_however_their_bytes_arrive(node):
    peer = Peer(node)
    for byte in unary(1, "Put", PUT, grpc_timeout="5S") + unary(3, "Range", GET):
        peer.send(bytes([byte]))
    assert peer.fields[1] == {":status": "200", "content-type": "application/grpc", "grpc-status": "0"}
    assert peer.messages(3, pb.RangeResponse)[0].kvs[0].value == b"1"
    assert (peer.http2.streams, peer.held.total, peer.of_kind(wire.RST_STREAM)) == ({}, 0, [])


@pytest.mark.parametrize(
    ("sent", "code", "text"),
    few_rows(
        [
            (unary(1, "/etcdserverpb.Auth/UserAdd", GET), 12, "UserAdd is not supported: use `kvctl user`"),
            (unary(1, "/other/é%", GET), 12, "/other/%C3%83%C2%A9%25 is not supported"),
            (unary(1, "Put", PUT, content_type="application/json"), 3, "expected a POST of application/grpc"),
            (unary(1, "Put", PUT, grpc_timeout="5 s"), 3, "grpc-timeout: expected up to 8 digits"),
            (unary(1, "Put", pb.PutRequest()), 3, "etcdserver: key is not provided"),
            (headers(1, "Put") + data(1, b"\1\0\0\0\0"), 12, "compression is not supported"),
            (headers(1, "Put") + data(1, b"\0\0\x18\0\1"), 3, "etcdserver: request is too large"),
            (headers(1, "Put") + data(1, b"\0\0\0\0\1\xff", ends=True), 13, "error unmarshalling"),
            (headers(1, "Put") + data(1, prefixed(PUT) * 2), 13, "exactly one whole message"),
            (headers(1, "Put") + data(1, prefixed(PUT)[:-1], ends=True), 13, "exactly one whole message"),
            (headers(1, "LeaseKeepAlive") + data(1, b"\0\0", ends=True), 13, "ends inside a message"),
            (headers(1, "LeaseKeepAlive") + data(1, b"\0\xff\0\0\0"), 3, "request is too large"),
        ],
        3,
    ),
    ids=lambda each: each if isinstance(each, str) else "",
)
def test_a_bad_call_fails_alone_and_writes_nothing(node, sent, code, text):
    peer = Peer(node)
    peer.send(sent)
    assert peer.status(1)[0] == code
    assert text in peer.status(1)[1]
    peer.send(unary(3, "Range", GET))
    assert peer.messages(3, pb.RangeResponse)[0].count == 0
    assert (peer.http2.streams, peer.held.total) == ({}, 0)


def test_the_timeout_shortens_a_deadline_and_ends_a_stream(node):
    peer = Peer(node)
    peer.send(unary(1, "Put", PUT, grpc_timeout="250m") + headers(3, "LeaseKeepAlive", grpc_timeout="1M"))
    assert node.router.deadlines[-1] == node.runtime.now() + 0.25
    peer.wait(59)
    assert peer.status(3) is None
    peer.wait(2)
    assert peer.status(3) == (4, "context deadline exceeded")


def test_a_stream_goes_both_ways_until_the_client_ends_or_resets_it(node):
    peer = Peer(node)
    peer.send(headers(1, "LeaseKeepAlive", hasleader="true") + headers(3, "LeaseKeepAlive"))
    assert peer.fields[1][":status"] == "200"
    assert [call.requires_leader for call in node.streams] == [True, False]
    peer.send(data(1, b"".join(map(renewal, range(200))), ends=True) + reset(3))
    assert [each.ID for each in peer.messages(1, pb.LeaseKeepAliveResponse)] == list(range(200))
    assert (peer.status(1), peer.status(3), node.streams[1].is_open) == ((0, ""), None, False)


def test_an_answer_keeps_to_the_window_and_holds_up_no_other(node):
    node.call("Put", key=b"a", value=bytes(200_000))
    peer = Peer(node, window=1000)
    peer.send(unary(1, "Range", GET) + unary(3, "Range", pb.RangeRequest(key=b"b")))
    assert (len(peer.content[1]), peer.status(1), peer.status(3)) == (1000, None, (0, ""))
    peer.send(credit(1, 500))
    assert len(peer.content[1]) == 1500
    peer.send(frame(wire.SETTINGS, content=struct.pack(">HI", 4, 300_000)))
    assert peer.messages(1, pb.RangeResponse)[0].kvs[0].value == bytes(200_000)


def test_answers_keep_to_the_window_of_the_connection(node):
    node.call("Put", key=b"a", value=bytes(100_000))
    peer = Peer(node, first=wire.PREFACE + frame(wire.SETTINGS, content=struct.pack(">HI", 4, 1 << 20)))
    peer.send(unary(1, "Range", GET) + unary(3, "Range", GET))
    assert len(peer.content[1] + peer.content[3]) == 65_535
    peer.send(credit(0, 200_000))
    assert peer.status(1) == peer.status(3) == (0, "")


def test_a_request_above_the_window_gets_more_of_it(node):
    peer, content = Peer(node), prefixed(pb.PutRequest(key=b"a", value=bytes(1_500_000)))
    peer.send(headers(1, "Put") + data(1, content[: 1 << 20]))
    assert window_of(peer, 1) >= 2 << 20
    peer.send(data(1, content[1 << 20 :], ends=True))
    assert peer.status(1) == (0, "")


def test_a_stream_that_is_not_read_takes_no_more_requests(node):
    peer = Peer(node, window=0)
    peer.send(headers(1, "LeaseKeepAlive") + data(1, renewal(100_000) * 80_000))
    assert peer.held.total < 900_000
    assert [stream for stream, _ in peer.of_kind(wire.WINDOW_UPDATE)] == [0]
    peer.send(credit(1, 150_000))
    assert len(peer.content[1]) == 150_000


def test_nothing_is_sent_to_a_full_socket_until_it_drains(node):
    peer = Peer(node)
    peer.http2.set_paused(True)
    peer.send(unary(1, "Put", PUT))
    assert peer.status(1) is None
    peer.http2.set_paused(False)
    node.runtime.turn()
    assert peer.status(1) == (0, "")


def test_the_answers_of_one_turn_share_a_write_and_pay_for_their_calls(node, little_credit):
    node.call("Put", PUT)
    peer, writes = Peer(node), []
    peer.write = writes.append
    for first in range(1, 400, 100):
        peer.send(b"".join(unary(stream, "Put", PUT) for stream in range(first, first + 100, 2)))
    peer.feed(b"".join(writes))
    assert (len(writes), {peer.status(stream) for stream in range(1, 400, 2)}) == (4, {(0, "")})


def test_an_idle_connection_stays_and_its_pings_are_answered(node, little_credit):
    peer = Peer(node)
    for _ in range(400):
        peer.wait(10)
        peer.send(PING)
    assert (len(peer.of_kind(wire.PING)), peer.is_closed) == (400, False)


@pytest.mark.slow
def test_calls_pay_for_the_frames_around_them(node, little_credit):
    peer = Peer(node)
    for stream in range(1, 400, 2):
        peer.send(unary(stream, "Check", pb.HealthCheckRequest()))
        peer.send(PING + credit(stream, 10) + reset(stream))
    assert not peer.is_closed
    assert (peer.http2.streams, peer.http2._reset_ids) == ({}, {})


FLOODS = {
    "pings": lambda stream: PING,
    "settings": lambda stream: frame(wire.SETTINGS),
    "priorities": lambda stream: frame(wire.PRIORITY, 0, stream, bytes(5)),
    "window updates": lambda stream: credit(1, 1) if stream > 1 else headers(1, "Put"),
    "unknown frames": lambda stream: frame(77),
    "empty data": lambda stream: data(1, b"") if stream > 1 else headers(1, "Put"),
    "data after a refusal": lambda stream: data(1, bytes(2000)) if stream > 1 else headers(1, "/none"),
    "refused headers": lambda stream: headers(stream, "/none"),
    "resets": lambda stream: headers(stream, "Put") + reset(stream),
    "resets of whole calls": lambda stream: unary(stream, "Check", pb.HealthCheckRequest()) + reset(stream),
}


@pytest.mark.parametrize("name", few(FLOODS, 3))
def test_a_flood_ends_the_connection(node, little_credit, name):
    peer = Peer(node, window=1000)
    for stream in range(1, 602, 2):
        peer.send(FLOODS[name](stream))
    assert peer.goaways[-1][1:] == (CALM, "too many frames that lead to no answer")
    assert (peer.is_closed, peer.held.total) == (True, 0)


def test_the_peer_cannot_enlarge_the_table_of_sent_headers(node):
    peer = Peer(node)
    peer.send(frame(wire.SETTINGS, content=struct.pack(">HI", 1, 1 << 30)) + unary(1, "Put", PUT))
    assert (peer.status(1), peer._decoder.header_table_size) == ((0, ""), 0)


def test_many_frames_are_read_over_several_turns(node):
    peer = Peer(node)
    peer.http2.receive(PING * 1000)
    assert peer.holds == [True]
    node.runtime.turn()
    assert (len(peer.of_kind(wire.PING)), peer.holds) == (1000, [True, False])


@pytest.mark.parametrize(
    ("sent", "text"),
    [
        (b"\xff\xff\xff\0\0\0\0\0\1", "a frame has 16777215 bytes"),
        (frame(wire.HEADERS, 0, 1) + frame(wire.CONTINUATION, 0, 1, bytes(16_000)) * 5, "more than 65536"),
        (frame(wire.HEADERS, 0, 1) + frame(wire.CONTINUATION, 0, 1) * 100, "more than 64 frames"),
        (frame(wire.HEADERS, 4, 1, b"\x40\1a\x7f\x81\x1e" + bytes(3968) + b"\xbe" * 20), "header"),
        (frame(wire.HEADERS, 4, 1, b"\xff\xff"), "header"),
        (frame(wire.DATA), "not allowed on stream 0"),
    ],
    ids=["huge frame", "huge headers", "continuations", "bomb", "bad headers", "no stream"],
)
def test_bad_frames_end_the_connection(node, sent, text):
    peer = Peer(node)
    peer.send(sent)
    assert peer.is_closed
    assert peer.goaways[-1][1] != 0
    assert text in peer.goaways[-1][2]


@pytest.mark.parametrize(
    ("sent", "limit_s", "text"),
    [
        (PING[:-1], 10, "a frame did not arrive"),
        (frame(wire.HEADERS, 0, 1), 10, "a frame did not arrive"),
    ],
    ids=["frame", "headers"],
)
def test_a_slow_peer_loses_its_connection(node, sent, limit_s, text):
    peer = Peer(node, window=0)
    peer.send(sent)
    peer.wait(limit_s - 1)
    assert not peer.is_closed
    peer.wait(2)
    assert text in peer.goaways[-1][2]
    assert (peer.is_closed, peer.held.total) == (True, 0)


def test_a_peer_that_does_not_read_its_socket_loses_its_connection(node):
    peer = Peer(node)
    peer.http2.set_paused(True)
    peer.wait(29)
    assert not peer.is_closed
    peer.wait(2)
    assert peer.goaways[-1][2] == "the answers are not read"


def assert_usable(peer, stream=9999):
    peer.send(unary(stream, "Put", pb.PutRequest()))
    assert (peer.status(stream)[0], peer.goaways) == (3, [])


@pytest.mark.parametrize(
    ("sent", "text"),
    [
        (headers(1, "Put"), "a message did not arrive whole within 30 s"),
        (
            headers(1, "LeaseKeepAlive") + data(1, renewal(5)[:-1]),
            "a message did not arrive whole within 30 s",
        ),
        (unary(1, "Put", PUT), "the answers were not read for 30 s"),
    ],
    ids=["request", "message of a stream", "answer"],
)
def test_a_slow_call_ends_alone(node, sent, text):
    peer = Peer(node, window=0)
    peer.send(sent)
    peer.wait(0)
    peer.wait(29)
    assert peer.status(1) is None
    peer.wait(2)
    assert (peer.status(1), peer.held.total, node.port._open_ended) == ((14, f"kvstore: {text}"), 0, {})
    assert_usable(peer)


def watch(stream):
    return headers(stream, "Watch") + data(stream, prefixed(pb.WatchRequest(create_request={"key": b"a"})))


def values_of(peer, stream):
    return [event.kv.value for each in peer.messages(stream, pb.WatchResponse) for event in each.events]


@pytest.mark.parametrize("first", [opening(1000), DEFAULTS], ids=["own window", "shared window"])
def test_a_watch_may_stay_unread_for_any_time(node, first):
    peer, values = Peer(node, first=first), [bytes([each]) * 100_000 for each in range(5)]
    peer.send(watch(1))
    for value in values:
        node.call("Put", key=b"a", value=value)
        peer.wait(100)
    assert peer.held.total < 250_000
    assert_usable(peer)
    peer.send(credit(1, 1 << 20) + (credit(0, 1 << 20) if first == DEFAULTS else b""))
    assert (values_of(peer, 1), peer.status(1)) == (values, None)


def test_watches_pause_when_together_they_hold_too_much_and_the_unread_ones_end(node):
    node.port.held = HeldBytes(1_000_000)
    idle, reader, streams = Peer(node, window=1000), Peer(node), range(1, 41, 2)
    idle.send(b"".join(map(watch, streams[:6])))
    reader.send(b"".join(map(watch, streams)))
    node.call("Put", key=b"a", value=bytes(100_000))
    for _ in range(12):
        reader.wait(1)
        idle.wait(0)
    assert {(len(values_of(reader, each)), reader.status(each)) for each in streams} == {(1, None)}
    assert idle.status(1) == (14, "kvstore: the answers were not read for 5 s")
    assert_usable(idle)


def test_large_reads_wait_until_their_client_has_read_the_earlier_ones(node):
    node.call("Put", key=b"a", value=bytes(100_000))
    node.port.held = HeldBytes(2_000_000)
    hoarder, reader, streams = Peer(node, window=0), Peer(node), range(1, 101, 2)
    hoarder.send(b"".join(unary(stream, "Range", GET) for stream in streams))
    assert node.port.held.unsent < 500_000
    reader.send(unary(1, "Range", GET))
    assert reader.status(1) == (0, "")
    hoarder.send(frame(wire.SETTINGS, content=struct.pack(">HI", 4, 1 << 20)))
    hoarder.wait(1)
    assert {hoarder.status(each) for each in streams} == {(0, "")}
    assert (node.port.held.total, node.port.held.unsent) == (0, 0)


def test_answers_that_together_pass_the_nodes_memory_wait_their_turn(monkeypatch):
    monkeypatch.setattr("kvstore.store.etcd.pages.PAGE_COST_MAX", 100)
    node = EtcdNode(limits=Limits(answers_bytes_max=3_000_000))
    node.port.held = HeldBytes(3_000_000)
    for number in range(14):
        node.call("Put", key=b"a%d" % number, value=bytes(100_000))
    peer, streams = Peer(node, window=0), range(1, 13, 2)
    peer.send(b"".join(unary(each, "Range", pb.RangeRequest(key=b"a", range_end=b"b")) for each in streams))
    peer.wait(1)
    peer.send(frame(wire.SETTINGS, content=struct.pack(">HI", 4, 1 << 21)))
    peer.wait(1)
    assert [peer.status(each) for each in streams] == [(0, "")] * 6
    assert (node.port.held.total, node.api.service.backend.answers.held_bytes) == (0, 0)


def test_too_much_metadata_ends_only_its_call(node, monkeypatch):
    monkeypatch.setattr("tests.support.grpc_peer.LIMITS", LIMITS._replace(header_bytes_max=1000))
    peer = Peer(node)
    peer.send(headers(1, "Put", token="a" * 1000))
    assert (peer.status(1)[0], "limits.header_bytes_max" in peer.status(1)[1]) == (8, True)
    assert_usable(peer)


def test_requests_beyond_the_nodes_memory_fail_one_by_one(node):
    node.port.held = HeldBytes(450_000)
    peer, streams = Peer(node), range(3, 23, 2)
    content = prefixed(pb.PutRequest(key=b"a", value=bytes(100_000)))
    peer.send(headers(1, "LeaseKeepAlive") + data(1, renewal(5)))
    for stream in streams:
        peer.send(headers(stream, "Put") + data(stream, content[:-1]))
        assert peer.held.total <= 450_000
    peer.send(b"".join(data(each, content[-1:], ends=True) for each in streams if not peer.status(each)))
    refusal = (14, "kvstore: requests and unread answers take over 450000 bytes (answers_bytes_max)")
    assert Counter(map(peer.status, (1, *streams))) == {None: 1, (0, ""): 4, refusal: 6}
    assert_usable(peer)


@pytest.mark.parametrize(("timeout", "is_refused"), [("2S", True), ("3S", False)])
def test_a_request_is_refused_if_its_connection_is_too_busy_to_deliver_it_in_time(node, timeout, is_refused):
    peer, content = Peer(node), prefixed(pb.PutRequest(key=b"a", value=bytes(1_000_000)))
    peer.send(headers(1, "Put", grpc_timeout=timeout))
    for stream in range(3, 23, 2):
        peer.send(headers(stream, "Put") + data(stream, content[:200_000]))
    peer.wait(0.4)
    peer.send(data(1, content[:10_000]))
    assert (peer.status(1) is not None) == is_refused


@pytest.mark.parametrize("method", ["Put", "Txn"])
def test_a_slow_upload_is_no_sign_of_overload(node, method):
    puts = [pb.PutRequest(key=b"%d" % number, value=bytes(100_000)) for number in range(8)]
    request = puts[0] if method == "Put" else pb.TxnRequest(success=[{"request_put": put} for put in puts])
    peer, content = Peer(node), prefixed(request)
    peer.send(headers(1, method, grpc_timeout="5S") + data(1, content[:-1]))
    peer.wait(4.7)
    peer.send(data(1, content[-1:], ends=True))
    assert (peer.status(1), node.router.shedding.overloads) == ((0, ""), {})


def test_after_a_refused_upload_the_connections_window_is_narrow_for_a_while(node, monkeypatch):
    monkeypatch.setattr(
        node.router.shedding, "refusal", lambda _, start, end, *__: Overloaded() if end - start < 2 else None
    )
    peer, large, windows = Peer(node), pb.PutRequest(key=b"a", value=bytes(1_000_000)), []
    peer.send(headers(1, "Put", grpc_timeout="1S") + data(1, prefixed(large)[:100]))
    for stream in range(3, 75, 2):
        peer.send(unary(stream, "Put", large))
        windows.append(peer.http2._receive_window)
    assert max(windows[8:32]) <= http2.NARROW_WINDOW_BYTES < windows[-1]
    assert peer.status(73) == (0, "")


def window_of(peer, stream):
    """What the frames so far allow the client to send on the stream in all."""
    sizes = [dict(struct.iter_unpack(">HI", content)).get(4) for *_, content in peer.of_kind(wire.SETTINGS)]
    updates = (content for *_, number, content in peer.of_kind(wire.WINDOW_UPDATE) if number == stream)
    return next(filter(None, reversed(sizes))) + sum(map(int.from_bytes, updates))


def test_a_new_connection_gets_wide_windows_only_after_its_first_megabyte(node):
    peer = Peer(node)
    assert window_of(peer, 1) == 65_535
    for stream in (1, 3):
        peer.send(unary(stream, "Put", pb.PutRequest(key=b"a", value=bytes(600_000))))
    assert window_of(peer, 5) == http2.STREAM_WINDOW_BYTES


def test_a_large_request_waits_for_room_behind_a_closed_window_while_other_streams_go_on(node):
    peer, content, budget = (
        Peer(node),
        prefixed(pb.PutRequest(key=b"a", value=bytes(500_000))),
        node.port.budget,
    )
    peer.send(headers(1, "Put") + data(1, content[:50_000]))
    others = budget.charge("etcd", budget.bytes_max // 2)
    for stream, timeout in ((3, "9S"), (5, "400m"), (7, "9S")):
        peer.send(headers(stream, "Put", grpc_timeout=timeout) + data(stream, content[:20_000]))
    assert window_of(peer, 3) < 20_000 < len(content) < window_of(peer, 1)
    peer.send(data(1, content[50_000:], ends=True) + reset(7) + unary(9, "Put", PUT))
    peer.wait(0.4)
    assert [peer.status(each)[0] for each in (1, 5, 9)] == [0, 8, 0]
    others.release()
    peer.wait(0)
    assert window_of(peer, 3) > len(content)
    peer.send(data(3, content[20_000:], ends=True))
    assert (peer.status(3), budget.used_bytes, budget.waiting_count, peer.held.total) == ((0, ""), 0, 0, 0)


@pytest.mark.parametrize(("share", "status"), [(0.5, "200"), (1, "429")])
def test_json_over_http2_waits_for_room_or_is_refused(node, share, status):
    peer, budget = Peer(node), node.port.budget
    others = budget.charge("etcd", int(share * budget.bytes_max))
    body = b'{"key": "YQ==", "value": "%b"}' % (b"A" * 100_000)
    peer.send(headers(1, "/v3/kv/put", content_type="application/json") + data(1, body, ends=True))
    assert node.call("Range", GET).count == 0
    others.release()
    peer.wait(0)
    assert (peer.fields[1][":status"], budget.used_bytes) == (status, 0)


def test_large_requests_that_wait_for_their_client_do_not_hold_up_others(node):
    large = pb.PutRequest(key=b"a", value=bytes(100_000))
    node.call("Put", large)
    node.port.held = HeldBytes(4_000_000)
    read = pb.TxnRequest(
        compare=[{"key": b"a", "target": 3, "value": large.value}], success=[{"request_range": GET}]
    )
    hoarder, writer = Peer(node, window=0), Peer(node)
    for stream in range(1, 25, 2):
        hoarder.send(unary(stream, "Txn", read))
    writer.send(unary(1, "Put", large))
    writer.wait(0)
    assert writer.status(1) == (0, "")


def test_a_large_event_reaches_many_watches_over_several_turns(node, monkeypatch):
    monkeypatch.setattr(dispatch, "EVENT_BYTES_PER_TURN", 2500)
    peer, streams, counted = Peer(node), range(1, 41, 2), []
    peer.send(b"".join(map(watch, streams)))
    count = node.port.count_events
    node.port.count_events = lambda size: (counted.append(node.port._event_bytes), count(size))
    node.call("Put", key=b"a", value=bytes(1000))
    assert [len(values_of(peer, each)) for each in streams] == [1] * 20
    assert max(counted) < 2500


def test_open_streams_count_as_memory(node):
    node.port.held = HeldBytes(20 * http2.STREAM_BYTES)
    modest, greedy = Peer(node), Peer(node)
    modest.send(headers(1, "Put"))
    greedy.send(b"".join(headers(stream, "Put") for stream in range(1, 41, 2)))
    assert (modest.is_closed, greedy.is_closed, modest.held.total) == (False, True, http2.STREAM_BYTES)


@pytest.mark.slow
def test_lasting_streams_leave_room_for_other_calls(node, monkeypatch, little_credit):
    monkeypatch.setattr(http2, "STREAMS_MAX", 8)
    peer = Peer(node)
    for count in range(1, 400):
        peer.send(headers(2 * count - 1, "LeaseKeepAlive"))
        settings = [each for _, each in peer.of_kind(wire.SETTINGS) if each]
        assert dict(struct.iter_unpack(">HI", settings[-1]))[3] >= count + 4
    assert_usable(peer)


def test_calls_that_have_ended_are_freed_without_a_garbage_collection(node):
    peer = Peer(node)
    gc.disable()
    try:
        peer.send(unary(1, "Put", PUT) + unary(3, "Put", pb.PutRequest()) + headers(5, "/none"))
        peer.send(headers(7, "Put") + reset(7))
        left = [each for each in gc.get_objects() if type(each) is http2.Stream]
        assert [each.id for each in left if each._connection is peer.http2] == []
    finally:
        gc.enable()


def test_metadata_is_no_flood(node, little_credit):
    peer = Peer(node)
    for stream in range(1, 60, 2):
        peer.send(unary(stream, "Range", GET, baggage="b" * 8000))
        assert peer.status(stream) == (0, "")


def test_an_answer_that_is_encoded_in_pieces_has_the_same_bytes(node, monkeypatch):
    monkeypatch.setattr(grpc, "LARGE_BYTES", 0)
    for key, size in ((b"a", 0), (b"b", 127), (b"c", 100_000), (b"d", 20_000)):
        node.call("Put", key=key, value=bytes(size))
    ranges = [{"request_range": {"key": key, "range_end": b"z", "limit": 3}} for key in (b"a", b"x")]
    request = pb.TxnRequest(success=[*ranges, {"request_txn": {"success": ranges}}, {"request_txn": {}}])
    peer = Peer(node)
    peer.send(unary(1, "Txn", request))
    assert (peer.content[1], peer.held.total) == (prefixed(node.call("Txn", request)), 0)


@pytest.mark.parametrize(
    "bad", [frame(wire.DATA), b"\xff" * 9, PING * 400], ids=["protocol", "size", "flood"]
)
def test_a_goaway_never_tells_the_client_to_repeat_a_write(node, little_credit, bad):
    node.call("Put", PUT)
    peer = Peer(node)
    node.router.held = []
    peer.send(unary(5, "Put", PUT))
    peer.send(bad)
    assert node.router.held
    assert {last for last, _, _ in peer.goaways} == {5}
    assert peer.of_kind(wire.RST_STREAM) == []
    node.router.held.pop()()
    node.runtime.turn()


def test_a_stop_ends_streams_and_answers_the_writes_that_are_on_their_way(node):
    node.call("Put", PUT)
    peer = Peer(node)
    peer.send(headers(1, "LeaseKeepAlive"))
    node.port.stop()
    peer.http2.announce_end()
    node.router.held = []
    peer.send(unary(3, "Put", PUT) + headers(5, "LeaseKeepAlive"))
    peer.http2.end_when_idle()
    node.runtime.turn()
    assert peer.status(1) == peer.status(5) == (14, "etcdserver: server stopped")
    assert not peer.is_closed
    node.router.held.pop()()
    node.runtime.turn()
    assert (peer.status(3), peer.is_closed) == ((0, ""), True)
    assert peer.goaways == [(wire.WINDOW_MAX, 0, ""), (5, 0, "")]


@pytest.mark.slow
@pytest.mark.parametrize("seeds", [range(100), pytest.param(range(100, 2000), marks=pytest.mark.slow)])
def test_no_input_raises_or_leaks(node, seeds):
    answered = closed = 0
    for seed in seeds:
        rng = Random(seed)
        content = wire.damaged_conversation(rng)
        peer, at = Peer(node, first=content[:30]), 30
        while at < len(content):
            peer.send(content[at : (at := at + rng.choice((50, 200, 30_000)))])
        answered += any(peer.status(stream) == (0, "") for stream in list(peer.fields))
        closed += peer.is_closed
        peer.http2.on_lost()
        node.runtime.turn()
        assert (peer.held.total, node.port._open_ended) == (0, {}), f"seed {seed}"
    assert min(answered, closed) > len(seeds) / 10


def test_calls_go_on_after_the_clients_goaway(node):
    """Node.js sends it when a channel is closed, ahead of calls that it has already accepted."""
    peer = Peer(node)
    goaway = frame(wire.GOAWAY, content=bytes(8))
    peer.send(headers(1, "LeaseKeepAlive") + unary(3, "Put", PUT) + goaway + unary(5, "Range", GET))
    peer.send(data(1, renewal(7), ends=True))
    assert [peer.status(each) for each in (1, 3, 5)] == [(0, "")] * 3
    assert peer.messages(1, pb.LeaseKeepAliveResponse)[0].ID == 7
    assert (peer.goaways, peer.is_closed) == ([], False)


# ---- behind proxies ------------------------------------------------------------------------------


def test_a_surplus_stream_is_refused_alone_and_does_not_run(node, monkeypatch):
    monkeypatch.setattr(http2, "STREAMS_MAX", 1)
    peer = Peer(node)
    peer.send(headers(1, "Range", content_type="application/grpc; charset=utf-8") + unary(3, "Put", PUT))
    peer.send(data(1, prefixed(GET), ends=True))
    assert peer.of_kind(wire.RST_STREAM) == [(3, (7).to_bytes(4))]
    assert peer.messages(1, pb.RangeResponse)[0].count == 0
    assert_usable(peer)


@pytest.mark.parametrize("method", ["Put", "LeaseKeepAlive"])
def test_gzip_is_taken_within_the_size_limit(node, method):
    peer, good, large = Peer(node), gzip.compress(PUT.SerializeToString()), gzip.compress(bytes(2 << 20))
    for stream, packed, code in (
        (1, good, 0),
        (3, large, 3),
        (5, large[:-4] + bytes(4), 13),
        (7, good * 2, 13),
    ):
        content = struct.pack(">BI", 1, len(packed)) + packed
        peer.send(headers(stream, method, grpc_encoding="gzip") + data(stream, content, ends=True))
        assert (peer.status(stream)[0], peer.held.total) == (code, 0)


def as_json(stream, path, body=b'{"key": "YQ=="}', **more):
    return headers(stream, path, content_type="application/json", **more) + data(stream, body, ends=True)


@pytest.mark.parametrize("size", [3, 900_000])
def test_json_is_served_beside_grpc(node, size):
    node.call("Put", key=b"a", value=bytes(size))
    peer = Peer(node, window=10)
    peer.send(as_json(1, "/v3/kv/range") + as_json(3, "/version", b"", **{":method": "HEAD"}))
    peer.send(as_json(5, "/v3/kv/put", origin="http://other", **{":authority": "localhost"}))
    peer.send(frame(wire.SETTINGS, content=struct.pack(">HI", 4, 1 << 21)))
    peer.wait(1)
    assert [peer.fields[each][":status"] for each in (1, 3, 5)] == ["200", "200", "403"]
    assert json.loads(peer.content[1])["kvs"][0]["value"] == "AAAA" * (size // 3)
    assert (peer.content[3], peer.http2.streams, peer.held.total) == (b"", {}, 0)


def test_a_json_body_is_asked_for_and_if_too_large_is_dropped_and_then_refused(node, monkeypatch):
    monkeypatch.setattr(grpc.JsonApi, "body_limit", lambda *_: ("etcd.request_bytes_max", 100))
    peer = Peer(node)
    peer.send(headers(1, "/v3/kv/put", content_type="", expect="100-Continue"))
    held_bytes = peer.held.total
    peer.send(data(1, bytes(101)))
    assert (peer.fields[1][":status"], peer.held.total) == ("100", held_bytes)
    peer.send(data(1, b'{"key": "YQ=="}', ends=True))
    assert (peer.fields[1][":status"], peer.of_kind(wire.RST_STREAM), peer.held.total) == ("400", [], 0)


def test_slow_json_calls_end_alone_and_a_watch_lasts_until_its_reset(node):
    peer = Peer(node, window=0)
    peer.send(as_json(1, "/v3/watch", b'{"create_request": {"key": "YQ=="}}') + as_json(3, "/v3/kv/put"))
    peer.send(headers(5, "/v3/kv/put", content_type=""))
    peer.wait(1)
    peer.wait(31)
    assert ([each for each, _ in sorted(peer.of_kind(wire.RST_STREAM))], peer.fields[5][":status"]) == (
        [3, 5],
        "503",
    )
    node.call("Put", PUT)
    peer.send(credit(1, 10_000))
    assert json.loads(peer.content[1].splitlines()[-1])["result"]["events"][0]["kv"]["value"] == "MQ=="
    peer.send(reset(1))
    assert (peer.held.total, node.port._open_ended) == (0, {})


# ---- ranges of any size --------------------------------------------------------------------------


def large_range(monkeypatch):
    monkeypatch.setattr(pages, "PAGE_COST_MAX", 50)
    node = EtcdNode(etcd=EtcdSettings(answer_bytes_max=100_000))
    for number in range(60):
        node.call("Put", key=b"k%02d" % number, value=bytes(20_000))
    return node, pb.RangeRequest(key=b"k", range_end=b"l", limit=55)


@pytest.mark.parametrize("method", ["Range", "RangeStream"])
def test_a_range_beyond_the_limit_is_sent_at_one_revision_as_fast_as_it_is_read(monkeypatch, method):
    node, request = large_range(monkeypatch)
    peer = Peer(node, window=1000)
    peer.send(unary(1, method, request))
    revision = node.call("DeleteRange", key=b"k", range_end=b"l").header.revision - 1
    while "grpc-status" not in peer.fields[1]:
        assert 0 < peer.held.total < 200_000
        assert not node.etcd.service.keys.large_reads.running
        peer.send(credit(1, 50_000))
    whole = pb.RangeResponse()
    for each in peer.messages(1, METHODS[method].response):
        whole.MergeFrom(getattr(each, "range_response", each))
    assert (peer.fields[1]["grpc-status"], peer.held.total) == ("0", 0)
    assert (whole.header.revision, whole.count, whole.more) == (revision, 60, True)
    assert [(each.key, len(each.value)) for each in whole.kvs] == [(b"k%02d" % n, 20_000) for n in range(55)]


@pytest.mark.parametrize("method", ["Range", "RangeStream"])
def test_a_long_answer_is_read_no_further_once_its_client_has_left(monkeypatch, method):
    node, request = large_range(monkeypatch)
    peer = Peer(node, window=1000)
    peer.send(unary(1, method, request))
    node.router.calls.clear()
    peer.send(reset(1))
    assert (node.router.calls, peer.held.total, node.etcd.service.keys.large_reads.running) == ([], 0, {})


@pytest.mark.parametrize(
    ("method", "is_stopped", "code"),
    [("Range", False, "11"), ("RangeStream", False, "11"), ("RangeStream", True, "14")],
)
def test_a_long_answer_fails_if_it_is_compacted_or_its_node_stops(monkeypatch, method, is_stopped, code):
    node, request = large_range(monkeypatch)
    peer = Peer(node, window=1000)
    peer.send(unary(1, method, request))
    if is_stopped:
        node.port.stop()
    else:
        revision = [node.call("Put", key=b"k50").header.revision for _ in range(2)][0]
        command = commands.encode(None, [CompactHistory(revision)])
        node.router.write_then(node.etcd.service.space.shard, command, False, 99, lambda *_: None)
    peer.send(credit(1, 5_000_000))
    assert (peer.fields[1]["grpc-status"], peer.held.total) == (code, 0)
    assert not node.etcd.service.keys.large_reads.running


def test_an_answer_that_fits_into_no_message_is_refused_by_name(monkeypatch):
    node, request = large_range(monkeypatch)
    monkeypatch.setattr("kvstore.ports.etcd.handlers.kv.MESSAGE_BYTES_MAX", 500_000)
    peer = Peer(node)
    peer.send(unary(1, "Range", request))
    assert "use RangeStream" in peer.fields[1]["grpc-message"]
