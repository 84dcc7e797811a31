"""The fast path gives the same answers as the general one, and no call of a batch harms another."""

import struct
from itertools import count
from random import Random
from unittest.mock import Mock, patch

import pytest

from kvstore.base.budget import LARGE_BYTES
from kvstore.base.config import Limits
from kvstore.errors import DiskFull
from kvstore.ports.etcd.api.messages import pb
from kvstore.ports.etcd.api.methods import METHODS
from kvstore.ports.etcd.fast_path.calls import SMALL_VALUE_BYTES
from kvstore.ports.etcd.fast_path.path import FastPath
from kvstore.ports.etcd.fast_path.queue import BUSY_CALLS, HOLD_S
from kvstore.ports.etcd.service.reading import SMALL_BYTES
from kvstore.ports.etcd.transport.frames import FRAME_BYTES_MAX
from kvstore.ports.etcd.transport.http2 import FAST_BYTES
from kvstore.store import commands
from kvstore.store.etcd import apply
from tests.support import http2_frames as wire
from tests.support.etcd_calls import EtcdNode, secured_etcd
from tests.support.etcd_requests import guarded
from tests.support.grpc_peer import Peer
from tests.support.http2_frames import credit, data, headers, prefixed, reset, unary
from tests.support.shares import few
from tests.support.users import add_user, token_of

KEY_BYTES = Limits().key_bytes_max
KEYS = [b"a", b"ab", b"b"] * 6 + [b"a" * size for size in (0, 127, 128, KEY_BYTES, KEY_BYTES + 1)]
BOUNDS = (128, SMALL_VALUE_BYTES, FAST_BYTES - 12, FRAME_BYTES_MAX - 50, SMALL_BYTES - 1)
SIZES = [0, 5, 1000] * 12 + [bound + step for bound in BOUNDS for step in (-1, 0, 1)]
USERS = {"app": ["etcd-read a", "etcd-write a"], "reader": ["etcd-read"], "writer": ["etcd-write"]}
EVERYTHING = {"key": b"\0", "range_end": b"\0"}


def fill_disk(node, deletes_max=100):
    """Refuse commands as `DiskGuard` does."""
    write = node.router._write

    def guard(call):
        if commands.grows(call.command) or len(commands.decode(call.command)[1]) > deletes_max:
            node.router._run(call, Mock(side_effect=DiskFull("only deletes are accepted")))
        else:
            write(call)

    return patch.object(node.router, "_write", guard)


def draw_request(rng, node):
    def rarely(**options):
        return {name: value for name, value in options.items() if rng.random() < 0.04}

    key = rng.choice(KEYS)
    get = {"key": key} | rarely(key=b"b", keys_only=True, range_end=b"c", revision=2, serializable=True)
    get["limit"] = rng.choice((0, 0, 0, 1, 1, 2))
    put = {"key": key, "value": rng.randbytes(rng.choice(SIZES)), "lease": rng.choice((0, 0, 0, 7, -7, 8))}
    put |= rarely(key=b"b", prev_kv=True, ignore_lease=True, ignore_value=True)
    if rng.random() < 0.2:
        scan = {"range_end": rng.choice((b"\0", b"a", b"b", b"c")), "limit": rng.choice((-1, 0, 1, 2, 200))}
        return "Range", pb.RangeRequest(**get | scan | rarely(count_only=True, sort_order=2))
    if rng.random() < 0.5:
        return rng.choice((("Put", pb.PutRequest(**put)), ("Range", pb.RangeRequest(**get))))
    found = node.call("Range", key=key or b"a", keys_only=True, token=token_of("root")).kvs
    revision = rng.choice([each.mod_revision for each in found] * 4 + [0, 0, 3, -1])
    delete = {"key": key} | rarely(key=b"b", prev_kv=True, range_end=b"c")
    return "Txn", pb.TxnRequest(
        compare=[
            {"key": key, "target": 2, "mod_revision": revision} | rarely(target=1, result=3, range_end=b"c")
        ],
        success=[rng.choice([{"request_put": put}, {"request_delete_range": delete}] * 9 + [{}])],
        failure=rng.choice([[], [{"request_range": get}]] * 9 + [[{"request_put": put}]]),
    )


def send_somehow(rng, peer, number, name, request):
    user = rng.choice(["root", "app"] * 4 + ["reader", "writer", "stranger", ""])
    head = headers(number, name, **({"token": token_of(user)} if user else {}))
    body = data(number, prefixed(request), ends=True)
    closed, opened = (wire.frame(wire.SETTINGS, content=struct.pack(">HI", 4, n)) for n in (0, 1 << 20))
    ways = (
        [head + body],
        [head, body],
        [head + credit(number, 5) + body],
        [head + body + reset(number)],
        [closed, head + body, opened],
        [closed, head + credit(number, 1 << 20) + body, opened],
        [head + body + closed, opened],
    )
    node = peer.node
    for piece in rng.choices(ways, (10, 1, 1, 1, 1, 1, 1))[0]:
        # Like a real shard, this one answers only after the frames have been handled.
        held = node.router.held = []
        peer.send(piece)
        node.router.held = None
        for answer in held:
            answer()
        node.runtime.run(0.3)


def history_of(seed):
    """Returns all that the clients and the operator see, and the hash of the stored records."""
    rng, root = Random(seed), token_of("root")
    node = secured_etcd(**USERS) if seed % 2 else EtcdNode()
    for lease, owner in ((7, "app"), (-7, "writer")):
        node.call("LeaseGrant", ID=lease, TTL=10_000, token=token_of(owner))
    peer, seen = Peer(node, 1 << 20), []
    watch, request = (
        node.open("Watch", token=root),
        pb.WatchRequest(create_request={**EVERYTHING, "prev_kv": True}),
    )
    watch.write(request)
    peer.send(headers(1, "Watch", token=root) + data(1, prefixed(request)) + credit(1, 1 << 30))
    for number in range(3, 380, 2):
        name, request = draw_request(rng, node)
        if rng.random() < 0.1:
            with fill_disk(node):
                send_somehow(rng, peer, number, name, request)
        else:
            send_somehow(rng, peer, number, name, request)
        seen.append((name, peer.fields[number], peer.content[number]))
    assert peer.messages(1, pb.WatchResponse) == watch.messages, "events that were encoded by hand differ"
    assert len(watch.messages) > 10
    peer.send(reset(1))
    assert (peer.http2.is_idle, peer.held.total, peer.goaways) == (True, 0, [])
    metrics = node.ask("GET", "/metrics", authorization=f"Bearer {root}").body.splitlines()
    counts = [each for each in metrics if each.startswith(b"kv_etcd_call_duration_seconds_count")]
    assert counts
    seen += (watch.messages, node.call("Range", **EVERYTHING, token=root), sorted(counts))
    return seen, node.router.machines[node.etcd.service.space.shard].state_hash


@pytest.mark.parametrize("seed", few(range(1, 13), 1))
def test_both_paths_give_the_same_answers_events_and_state(seed):
    with patch.object(FastPath, "_answer", autospec=True, side_effect=FastPath._answer) as answers:
        seen, state_hash = history_of(seed)
    assert answers.call_count > 20
    with patch.object(apply, "_apply_guarded", return_value=None):
        assert history_of(seed) == (seen, state_hash), "replicas of the previous release would diverge"
        with patch.object(FastPath, "is_open", False):
            assert history_of(seed)[0] == seen


class Client(Peer):
    def __init__(self, node, **metadata):
        super().__init__(node)
        self.numbers, self.metadata = count(1, 2), metadata
        self.ask(*(("Put", {"key": key}) for key in (b"a1", b"a2", b"a3")))
        node.router.calls.clear()

    def start(self, name, fields, metadata=None):
        number = next(self.numbers)
        self.http2.receive(unary(number, name, METHODS[name].request(**fields), **metadata or self.metadata))
        return number

    def ask(self, *calls):
        """Sends calls in one turn, and returns their status codes."""
        numbers = [self.start(*each) for each in calls]
        self.node.runtime.turn()
        return [(self.status(number) or [None])[0] for number in numbers]


def test_a_users_calls_need_no_stream_and_end_with_the_grant():
    node = secured_etcd(**USERS)
    client = Client(node, token=token_of("app"))
    calls = [("Put", {"key": b"a"}), ("Range", {"key": b"a"}), ("Txn", guarded(b"ab", 0, b"1"))]
    with patch("kvstore.ports.etcd.transport.http2.Stream", None):
        assert client.ask(*calls) == [0, 0, 0]
    assert len(node.router.calls) == 2
    add_user(node, "app", "etcd-write a", by="root")
    assert client.ask(*calls) == [0, 7, 7]


def test_failed_and_cancelled_calls_leave_the_rest_of_their_batch_alone():
    client = Client(EtcdNode())
    client.http2.receive(reset(client.start("Put", {"key": b"b"})))
    calls = [("Put", {"key": b"c", "lease": 9}), ("Txn", guarded(b"a1", 0, b"1")), ("Put", {"key": b"d"})]
    assert client.ask(*calls) == [5, 0, 0]


def test_a_full_disk_refuses_the_puts_and_takes_the_deletes_one_by_one():
    client = Client(node := EtcdNode())
    with fill_disk(node, deletes_max=1):
        assert client.ask(("Txn", guarded(b"a1", 2)), ("Put", {"key": b"b"}), ("Txn", guarded(b"a2", 3))) == [
            0,
            8,
            0,
        ]
    assert [each.key for each in node.call("Range", **EVERYTHING).kvs] == [b"a3"]


def test_writes_keep_their_deadlines_and_their_order():
    client = Client(node := EtcdNode())
    node.router.deadlines.clear()
    timeouts = ("3S", "3S", "1S", "2S")
    client.ask(*(("Put", {"key": b"a", "value": each.encode()}, {"grpc_timeout": each}) for each in timeouts))
    assert [each - node.runtime.now() for each in node.router.deadlines] == [3, 1, 2]
    assert node.call("Range", key=b"a").kvs[0].value == b"2S"


@pytest.mark.parametrize("is_disk_short", [False, True])
@pytest.mark.parametrize("busy_count", [0, BUSY_CALLS])
def test_writes_that_are_sent_without_waiting_run_in_their_order(busy_count, is_disk_short):
    client = Client(node := EtcdNode())
    node.port.service.backend.is_disk_short = lambda: is_disk_short
    node.call("LeaseGrant", ID=7, TTL=100)
    node.router.held = []
    client.ask(*[("Put", {"key": b"b"})] * busy_count)
    node.router.held = None
    node.router.calls.clear()
    calls = [
        ("Txn", guarded(b"a1", 2)),
        ("Txn", guarded(b"a1", 0, b"again")),
        ("Txn", guarded(b"a4", 0, b"brief")),
        ("DeleteRange", {"key": b"a4"}),
        ("Put", {"key": b"a2", "value": b"first"}),
        ("Put", {"key": b"a2", "value": b"second", "prev_kv": True}),
    ]
    assert client.ask(*calls) == [0] * len(calls)
    assert sum(each[0] == "write" for each in node.router.calls) == 4 + is_disk_short
    client.ask(("Put", {"key": b"a3", "lease": 7}), ("LeaseRevoke", {"ID": 7}))
    node.runtime.run(1)
    found = node.call("Range", key=b"a", range_end=b"b").kvs
    assert {each.key: each.value for each in found} == {b"a1": b"again", b"a2": b"second"}


def test_a_delete_that_is_too_large_for_the_disk_fails_alone():
    client = Client(node := EtcdNode())
    write = node.router._write

    def guard(call):
        if b"a1" in call.command:
            node.router._run(call, Mock(side_effect=DiskFull("delete fewer keys")))
        else:
            write(call)

    with patch.object(node.router, "_write", guard):
        assert client.ask(("Txn", guarded(b"a1", 2)), ("Put", {"key": b"b"})) == [8, 0]


def test_a_call_with_little_time_does_not_wait_for_a_batch_that_hangs():
    client = Client(node := EtcdNode())
    node.router.held = []
    client.ask(*[("Put", {"key": b"a"})] * BUSY_CALLS)
    node.router.held = None
    assert client.ask(("Put", {"key": b"b"}), ("Put", {"key": b"c"}, {"grpc_timeout": "15m"})) == [0, 0]


def test_writes_wait_only_briefly_for_a_batch_that_hangs():
    client = Client(node := EtcdNode())
    node.router.held = []
    client.ask(*[("Put", {"key": b"a"})] * BUSY_CALLS)
    node.router.held = None
    number = client.start("Put", {"key": b"b"})
    node.runtime.run(HOLD_S)
    assert client.status(number) == (0, "")


def test_a_connection_stays_for_its_fast_calls_and_frees_them_if_it_is_lost():
    stopped, lost = Client(node := EtcdNode()), Client(node)
    held = node.router.held = []
    number, _ = (each.start("Put", {"key": b"a"}) for each in (stopped, lost))
    stopped.http2.end_when_idle()
    lost.http2.on_lost()
    node.runtime.turn()
    assert not stopped.is_closed
    held.pop()()
    node.runtime.turn()
    assert (stopped.status(number), stopped.is_closed, node.port.held.total) == ((0, ""), True, 0)


def test_gets_with_the_limit_of_kubernetes_share_a_query():
    client = Client(node := EtcdNode())
    assert client.ask(*(("Range", {"key": b"a" * size, "limit": 1}) for size in (1, 127, 128))) == [0] * 3
    assert len(node.router.calls) == 1


@pytest.mark.parametrize("size", [0, 200, 2000, SMALL_VALUE_BYTES])
def test_no_command_of_small_writes_is_large(size):
    client = Client(node := EtcdNode())
    calls = [("Txn", guarded(b"%300d" % number, 1 << 62, bytes(size))) for number in range(64)]
    with patch.object(node.router, "_write", side_effect=node.router._write) as write:
        assert client.ask(*calls) == [0] * 64
    assert LARGE_BYTES / 2 < max(len(each.args[0].command) for each in write.call_args_list) <= LARGE_BYTES


def test_a_scan_of_several_frames_needs_no_stream():
    client = Client(node := EtcdNode())
    scan = {"key": b"a", "range_end": b"b", "limit": 2}
    for size in range(2 * FRAME_BYTES_MAX - 80, 2 * FRAME_BYTES_MAX - 50):
        node.call("Put", key=b"a1", value=Random(size).randbytes(size))
        with patch("kvstore.ports.etcd.transport.http2.Stream", None):
            number = client.start("Range", scan)
            node.runtime.turn()
        assert client.messages(number, pb.RangeResponse) == [node.call("Range", **scan)]


@pytest.mark.parametrize("size", [100, 100_000])
def test_an_answer_that_waits_for_its_window_is_not_decoded_again(size):
    peer, scan = Peer(node := EtcdNode(), 50), {"key": b"a", "range_end": b"b"}
    node.call("Put", key=b"a", value=Random(size).randbytes(size))
    with patch.object(pb.RangeResponse, "FromString", None):
        peer.send(unary(1, "Range", pb.RangeRequest(**scan)))
        assert (len(peer.content[1]), peer.status(1)) == (50, None)
        peer.send(credit(1, 1 << 20))
    assert peer.messages(1, pb.RangeResponse) == [node.call("Range", **scan)]
    assert (peer.status(1), peer.held.total) == ((0, ""), 0)


@pytest.mark.parametrize("size", [1, 100_000, 700_000])
def test_equal_scans_share_a_query_but_no_grant(size):
    node, app = secured_etcd(**USERS), token_of("app")
    client, scan = Client(node, token=app), {"key": b"a", "range_end": b"b"}
    for key in b"a1", b"a2":
        node.call("Put", key=key, value=bytes(size), token=app)
    node.router.calls.clear()
    cancelled, *numbers = (client.start("Range", scan) for _ in range(3))
    refused = client.start("Range", scan, {"token": token_of("writer")})
    client.send(reset(cancelled))
    node.runtime.run(0.3)
    assert [query[0] for _, _, query in node.router.calls].count("etcd") == 1
    assert client.status(refused)[0] == 7
    for number in numbers:
        assert client.messages(number, pb.RangeResponse) == [node.call("Range", **scan, token=app)]


def test_a_scan_joins_no_query_that_began_before_it():
    client = Client(node := EtcdNode())
    node.router.held = []
    assert client.ask(("Range", EVERYTHING)) == [None]
    node.router.held = None
    assert client.ask(("Range", EVERYTHING)) == [0]


def test_a_declined_write_is_parsed_once():
    client = Client(EtcdNode())
    with patch.object(pb.PutRequest, "FromString", side_effect=pb.PutRequest.FromString) as parse:
        assert client.ask(("Put", {"key": b"a", "prev_kv": True})) == [0]
    assert parse.call_count == 1
