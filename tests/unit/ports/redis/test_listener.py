"""The Redis port of real nodes, over loopback."""

import asyncio
import json
import socket
import ssl
import struct
import sys
import time
import urllib.request
from contextlib import ExitStack, suppress
from random import Random
from unittest.mock import Mock

import pytest

from kvstore.base.config import split_address
from kvstore.base.tcp.listener import Listener, ListenerLimits
from kvstore.node.meta.cluster_map import NodeRecord, decode_node, encode
from kvstore.server import main
from tests.support.api_node import ApiNode
from tests.support.certificates import Certificates
from tests.support.local_cluster import kvctl
from tests.support.real_redis import read_reply
from tests.support.redis_calls import packed, plain
from tests.support.redis_nodes import redis_cluster, wait_until_answering


class Peer:
    def __init__(self, address, wrap=lambda raw: raw):
        self.socket = wrap(socket.create_connection(split_address(address), timeout=60))
        self._stream = self.socket.makefile("rb")

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self._stream.close()
        self.socket.close()

    def __call__(self, *words):
        self.send(words)
        return self.read()

    def send(self, *commands):
        self.socket.sendall(
            b"".join(packed(each.split() if isinstance(each, str) else each) for each in commands)
        )

    def read(self):
        return plain(read_reply(self._stream))

    def rest(self):
        """The bytes up to the node's close."""
        with suppress(ConnectionResetError):
            return self._stream.read()
        return b""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with redis_cluster(tmp_path_factory.mktemp("redis"), nodes=1, shards=1) as cluster:
        yield cluster
        cluster.complain_about_dead()
        assert "Traceback" not in cluster.log("n1")


@pytest.fixture
def address(cluster):
    return cluster.redis["n1"]


def wait_until_blocked(peer, count):
    while b"blocked_clients:%d\r" % count not in peer("INFO", "clients"):
        time.sleep(0.01)


@pytest.mark.slow
def test_a_half_closed_connection_gets_its_replies(address):
    with Peer(address) as peer:
        peer.socket.sendall(b"RPUSH half x\r\nBLPOP half 0\r\nPING\r\nBLPOP half 0\r\nPING\r\n")
        peer.socket.shutdown(socket.SHUT_WR)
        assert peer.rest() == b":1\r\n*2\r\n$4\r\nhalf\r\n$1\r\nx\r\n+PONG\r\n"


@pytest.mark.slow
@pytest.mark.parametrize("is_reset", [False, True])
def test_a_closed_connection_takes_no_element(address, is_reset):
    with Peer(address) as other:
        with Peer(address) as peer:
            peer.send("BLPOP jobs 0", ["ECHO", "x" * 500_000])
            wait_until_blocked(other, 1)
            if is_reset:
                peer.socket.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        wait_until_blocked(other, 0)
        assert (other("RPUSH", "jobs", "x"), other("LPOP", "jobs")) == (1, b"x")


def test_a_client_may_write_a_whole_pipeline_before_it_reads(address):
    """Both directions carry more than the sockets' buffers hold."""
    with Peer(address) as peer:
        value = b"v" * (1 << 20)
        peer.send(["SET", "large", value], *["GET large", ["ECHO", value]] * 16)
        assert [peer.read() for _ in range(33)] == ["+OK", *[value] * 32]


@pytest.mark.slow
def test_a_subscriber_that_does_not_read_is_disconnected(address):
    with Peer(address) as slow, Peer(address) as publisher:
        slow("SUBSCRIBE", "flood")
        assert any(publisher("PUBLISH", "flood", b"m" * (1 << 20)) == 0 for _ in range(100))


@pytest.mark.slow
def test_unfinished_commands_of_all_connections_share_a_limit(address):
    start = b"*2\r\n$4\r\nECHO\r\n$8000000\r\n"
    with ExitStack() as stack:
        oldest, *others = (stack.enter_context(Peer(address)) for _ in range(45))
        oldest.socket.sendall(start + bytes(7_900_000))
        for peer in others:
            peer.socket.sendall(start + bytes(7_300_000))
        oldest.socket.sendall(bytes(100_000) + b"\r\n")
        assert "requests_bytes_max" in oldest.read()
        assert oldest("PING") == "+PONG"
        others[-1].socket.sendall(bytes(700_000) + b"\r\n")
        assert others[-1].read() == bytes(8_000_000)


@pytest.mark.slow
def test_damaged_conversations_do_not_harm_the_node(address):
    rng = Random(1)
    commands = ["HELLO 3", "MULTI", "SET a 1", "EXEC", "WATCH a", "PSUBSCRIBE a*", "PUBLISH a b", "BLPOP q 0"]
    for _ in range(60):
        content = bytearray(b"".join(packed(each.split()) for each in rng.choices(commands, k=6)))
        content[rng.randrange(len(content))] = rng.choice(b"*$\r\n09\xff'")
        with Peer(address) as peer:
            peer.socket.sendall(content)
            if rng.random() < 0.5:
                peer.socket.shutdown(socket.SHUT_WR)
                peer.rest()
    with Peer(address) as peer:
        assert peer("PING") == "+PONG"


@pytest.mark.slow
def test_limits_on_connections_and_an_orderly_stop(tmp_path):
    settings = {"limits": {"connections_max": 3}, "timeouts": {"body_s": 0.5, "header_s": 0.5, "idle_s": 0.5}}
    with redis_cluster(tmp_path, nodes=1, shards=1, **settings) as cluster:
        address = cluster.redis["n1"]
        with Peer(address) as silent, Peer(address) as stalled:
            stalled.socket.sendall(b"*1\r\n$4\r\nPI")
            assert stalled.rest() == b"-ERR the command did not arrive whole within 0.5 s\r\n"
            assert silent("PING") == "+PONG"
        with Peer(address) as idle, Peer(address) as blocked, Peer(address) as subscribed:
            subscribed("SUBSCRIBE", "a")
            blocked.send("BLPOP q 0")
            wait_until_blocked(idle, 1)
            with Peer(address) as newcomer:
                assert (newcomer("SUBSCRIBE", "b")[-1], idle.rest()) == (1, b"")
                with Peer(address) as refused:
                    assert refused.rest() == b"-ERR max number of clients reached\r\n"
                assert cluster.stop("n1") == 0
            assert (blocked.rest(), subscribed.rest()) == (b"", b"")
        assert "Traceback" not in cluster.log("n1")


@pytest.mark.slow
def test_connections_in_a_transaction_give_way_after_other_idle_ones(tmp_path):
    with redis_cluster(tmp_path, nodes=1, shards=1, limits={"connections_max": 3}) as cluster:
        address = cluster.redis["n1"]
        with ExitStack() as stack:
            peers = []
            for command in "WATCH w", "MULTI", "PING", "SUBSCRIBE a":
                peers.append(stack.enter_context(Peer(address)))
                peers[-1](*command.split())
            watching, queuing, idle, _ = peers
            assert (watching("PING"), queuing("PING"), idle.rest()) == ("+PONG", "+QUEUED", b"")
            with Peer(address) as newcomer:
                assert (newcomer("PING"), watching.rest()) == ("+PONG", b"")


@pytest.mark.slow
def test_tls_names_the_caller_by_its_certificate(tmp_path):
    certificates = Certificates(tmp_path / "certs")
    own, client = certificates.node("n1"), certificates.client("admin")

    def secured(files=None):
        context = ssl.create_default_context(cafile=certificates.ca)
        if files is not None:
            context.load_cert_chain(files.certificate, files.key)
        return Peer(address, lambda raw: context.wrap_socket(raw, server_hostname="127.0.0.1"))

    with redis_cluster(
        tmp_path, nodes=1, shards=1, tls={"client": own._asdict(), "allow_plain": True}
    ) as cluster:
        address = cluster.redis["n1"]
        enabled = kvctl(cluster, "auth", "enable")
        assert enabled.returncode == 0, enabled.stderr
        with secured(client) as named, secured() as anonymous:
            assert (named("INCR", "a"), anonymous("INCR", "a")) == (1, "-NOAUTH Authentication required.")
            assert (named("QUIT"), named.rest()) == ("+OK", b"")
        cluster.stop("n1")
        cluster.config.write_text(
            cluster.config.read_text().replace("allow_plain: true", "allow_plain: false")
        )
        cluster.start()
        wait_until_answering(address)
        with Peer(address) as unencrypted:
            assert "needs TLS" in unencrypted("PING")


@pytest.mark.slow
def test_subscribers_get_every_message_once_through_a_join_a_kill_and_a_split(tmp_path):
    with redis_cluster(tmp_path, placement={"moves_max": 0}) as cluster:
        joined = cluster.join()  # It gets no replica, so its feeds read from other nodes.
        wait_until_answering(cluster.redis[joined])
        key = urllib.request.quote("_redis/{db0}/p", safe="")
        leader = cluster.get("n1", f"/v1/keys/{key}/explain")["leader"]
        survivor = next(name for name in cluster.names if name != leader)
        with Peer(cluster.redis[joined]) as far, Peer(cluster.redis[survivor]) as near:
            for peer in (far, near):
                while peer("SUBSCRIBE", "c") != [b"subscribe", b"c", 1]:
                    pass
            published, in_doubt = [], set()
            with Peer(cluster.redis[survivor]) as publisher:

                def publish(count):
                    goal = len(published) + count
                    while len(published) < goal:
                        payload = b"%d" % (len(published) + len(in_doubt))
                        reply = publisher("PUBLISH", "c", payload)
                        # The count leaves out a node that is slow to answer.
                        published.append(payload) if reply in (1, 2) else in_doubt.add(payload)

                publish(20)
                cluster.kill(leader)
                publish(20)
                cluster.start()
                cluster.wait_until_served(120)
                assert kvctl(cluster, "cluster", "set", "--shards", "4").returncode == 0
                while cluster.get(survivor, f"/v1/keys/{key}/explain")["shard"] < 2:
                    publish(5)
                publish(20)
            for peer in (far, near):
                received = []
                while received[-1:] != published[-1:]:
                    received.append(peer.read()[-1])
                assert [each for each in received if each not in in_doubt] == published


async def test_a_lost_connection_gives_back_the_memory_of_its_unfinished_command():
    listener = ApiNode().redis.listener(Listener(ListenerLimits()))
    listener.loop = asyncio.get_running_loop()
    connection = listener._new_connection()
    extras = {"peername": ("127.0.0.1", 1), "socket": Mock()}
    connection.connection_made(Mock(is_closing=lambda: False, get_extra_info=extras.get))
    connection.data_received(b"*2\r\n$4\r\nECHO\r\n$2000\r\n" + bytes(1000))
    assert listener.buffered_bytes >= 1000
    connection.connection_lost(None)
    assert (listener.buffered_bytes, listener.connection_count, listener.slow) == (0, 0, {})


def test_without_lupa_a_node_starts_and_says_what_is_missing(tmp_path, monkeypatch, caplog):
    config = tmp_path / "cluster.yaml"
    config.write_text(
        "{cluster: c, replication: 1, insecure: true,"
        ' nodes: [{id: n1, client: "a:1", peer: "a:2", resp: "a:3"}]}'
    )
    monkeypatch.setitem(sys.modules, "lupa", None)
    monkeypatch.setattr("kvstore.server.process.run", lambda *arguments: 0)
    assert main.run(["--config", str(config), "--node", "n1", "--data", str(tmp_path / "data")]) == 0
    assert "pip install ." in caplog.text


@pytest.mark.slow
def test_the_record_of_a_node_has_the_port_only_if_the_node_has_it():
    fields = ("d", "p:1", "c:1", "h", "z", 1.0, "0.3.0", 2)
    assert "resp" not in json.loads(encode(NodeRecord(*fields)))
    assert decode_node(encode(NodeRecord(*fields, resp="r:1"))).resp == "r:1"
