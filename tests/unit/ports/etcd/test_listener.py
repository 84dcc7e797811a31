"""The etcd port of real nodes, over loopback."""

import http.client
import json
import socket
import ssl
import sys
import time
from contextlib import closing, suppress
from random import Random

import pytest

from kvstore.base.config import split_address
from kvstore.node.meta.cluster_map import NodeRecord, decode_node, encode
from kvstore.ports.etcd.api.messages import pb
from kvstore.server import main
from tests.support import http2_frames as wire
from tests.support.certificates import Certificates
from tests.support.local_cluster import kvctl, served_cluster

PUT = pb.PutRequest(key=b"a", value=b"1")


def lone_node(directory, **settings):
    return served_cluster(directory, nodes=1, shards=1, etcd=True, settings=settings)


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with lone_node(tmp_path_factory.mktemp("etcd")) as cluster:
        wait_until_healthy(cluster.etcd["n1"])
        yield cluster
        cluster.complain_about_dead()
        assert "Traceback" not in cluster.log("n1")


def ask(address, path, document=None):
    with closing(http.client.HTTPConnection(address, timeout=60)) as connection:
        connection.request("GET" if document is None else "POST", path, document and json.dumps(document))
        response = connection.getresponse()
        return response.status, response.read()


def wait_until_healthy(address):
    while True:
        with suppress(OSError):
            if ask(address, "/health")[0] == 200:
                return
        time.sleep(0.02)


def connect(address):
    return socket.create_connection(split_address(address), timeout=60)


def read_until(connection, is_done=lambda received: False, received=None):
    """Also ends when the node closes the connection."""
    received = received or wire.Received()
    with suppress(ConnectionError):
        while not is_done(received) and (content := connection.recv(1 << 16)):
            received.feed(content)
    return received


def put_over(connection):
    connection.sendall(wire.opening() + wire.unary(1, "Put", PUT))
    return read_until(connection, lambda received: received.status(1)).status(1)


@pytest.mark.slow
def test_one_port_serves_both_encodings(cluster):
    with connect(cluster.etcd["n1"]) as connection:
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        connection.sendall(wire.opening()[:5])
        assert ask(cluster.etcd["n1"], "/version")[0] == 200
        connection.sendall(wire.opening()[5:] + wire.unary(1, "Put", PUT))
        assert read_until(connection, lambda received: received.status(1)).status(1) == (0, "")
    assert (
        json.loads(ask(cluster.etcd["n1"], "/v3/kv/range", {"key": "YQ=="})[1])["kvs"][0]["value"] == "MQ=="
    )
    assert b"kv_etcd_connections " in ask(cluster.client["n1"], "/metrics")[1]


@pytest.mark.slow
def test_a_flood_is_told_why_it_is_closed(cluster):
    with connect(cluster.etcd["n1"]) as connection:
        connection.sendall(wire.opening() + wire.frame(wire.SETTINGS) * 5000)
        assert read_until(connection).goaways[-1][1:] == (11, "too many frames that lead to no answer")


def test_answers_larger_than_the_sockets_buffers_arrive(cluster):
    put, streams = pb.PutRequest(key=b"large", value=bytes(1_000_000)), range(3, 23, 2)
    with connect(cluster.etcd["n1"]) as connection:
        connection.sendall(wire.opening())
        received = read_until(connection, lambda received: received.of_kind(wire.WINDOW_UPDATE))
        connection.sendall(wire.unary(1, "Put", put))
        read_until(connection, lambda received: received.status(1), received)
        connection.sendall(
            b"".join(wire.unary(each, "Range", pb.RangeRequest(key=b"large")) for each in streams)
        )
        read_until(connection, lambda received: all(map(received.status, streams)), received)
    assert set(map(received.status, (1, *streams))) == {(0, "")}
    assert {received.messages(each, pb.RangeResponse)[0].kvs[0].value for each in streams} == {put.value}


@pytest.mark.parametrize("seeds", [range(50), pytest.param(range(50, 500), marks=pytest.mark.slow)])
def test_damaged_conversations_do_not_harm_the_node(cluster, seeds):
    for seed in seeds:
        rng = Random(seed)
        with connect(cluster.etcd["n1"]) as connection, suppress(ConnectionError):
            connection.sendall(wire.damaged_conversation(rng))
            if rng.random() < 0.7:
                connection.recv(1)
    with connect(cluster.etcd["n1"]) as connection:
        assert put_over(connection) == (0, "")


@pytest.mark.slow
def test_both_ports_share_the_cap_and_a_stop_says_goodbye(tmp_path):
    with lone_node(tmp_path, limits={"connections_max": 2}) as cluster:
        address = cluster.etcd["n1"]
        wait_until_healthy(address)
        with connect(address) as idle, connect(address) as busy:
            assert put_over(idle) == (0, "")
            busy.sendall(wire.opening() + wire.headers(1, "Watch"))
            received = read_until(busy, lambda received: received.fields[1])
            assert ask(cluster.client["n1"], "/readyz")[0] == 200
            read_until(idle)
            assert cluster.stop("n1") == 0
            read_until(busy, received=received)
        assert received.status(1) == (14, "etcdserver: server stopped")
        assert received.goaways == [(wire.WINDOW_MAX, 0, ""), (1, 0, "")]


@pytest.mark.slow
def test_tls_offers_both_protocols_and_names_the_caller_by_its_certificate(tmp_path):
    certificates = Certificates(tmp_path / "certs")
    own, client = certificates.node("n1"), certificates.client("admin")
    with lone_node(tmp_path, tls={"client": own._asdict(), "allow_plain": True}) as cluster:
        address = cluster.etcd["n1"]
        wait_until_healthy(address)

        def secured(protocols, files=None, at=address):
            context = ssl.create_default_context(cafile=certificates.ca)
            context.set_alpn_protocols(protocols)
            if files is not None:
                context.load_cert_chain(files.certificate, files.key)
            return context.wrap_socket(connect(at), server_hostname="127.0.0.1")

        with secured(["h2", "http/1.1"]) as browser, secured(["h2"], at=cluster.client["n1"]) as other:
            assert (browser.selected_alpn_protocol(), other.selected_alpn_protocol()) == ("h2", None)
        enabled = kvctl(cluster, "auth", "enable")
        assert enabled.returncode == 0, enabled.stderr
        with secured(["h2"], client) as named, secured(["h2"]) as anonymous:
            assert (named.selected_alpn_protocol(), put_over(named)) == ("h2", (0, ""))
            assert put_over(anonymous) == (3, "etcdserver: user name is empty")
        cluster.stop("n1")
        cluster.config.write_text(
            cluster.config.read_text().replace("allow_plain: true", "allow_plain: false")
        )
        cluster.start()
        wait_until_healthy(address)
        with connect(address) as plain:
            plain.sendall(wire.opening())
            assert plain.recv(10) == b"HTTP/1.1 4"
        assert ask(address, "/v3/kv/range", {"key": "YQ=="})[0] == 400
        assert (ask(address, "/livez?verbose")[0], ask(address, "/metrics")[0]) == (200, 400)
        for files, code in ((None, b"401"), (client, b"200")):
            with secured(["http/1.1"], files) as scraper:
                scraper.sendall(b"GET /metrics HTTP/1.1\r\nHost: localhost\r\n\r\n")
                assert scraper.recv(12).endswith(code)


@pytest.mark.slow
def test_a_node_that_joins_announces_its_port_and_learns_the_term(tmp_path):
    with lone_node(tmp_path, placement={"moves_max": 0}) as cluster:
        wait_until_healthy(cluster.etcd["n1"])
        joined = cluster.etcd[cluster.join()]
        wait_until_healthy(joined)

        def term_at(address):
            return (
                json.loads(ask(address, "/v3/kv/put", {"key": "YQ=="})[1]).get("header", {}).get("raft_term")
            )

        while term_at(joined) != term_at(cluster.etcd["n1"]):
            time.sleep(0.02)
        while joined.encode() not in ask(cluster.etcd["n1"], "/v3/cluster/member/list", {})[1]:
            time.sleep(0.02)


def test_the_record_of_a_node_without_the_port_is_unchanged():
    fields = ("d", "p:1", "c:1", "h", "z", 1.0, "0.3.0", 2)
    plain = (
        b'{"directory":"d","peer":"p:1","client":"c:1","host":"h","zone":"z","weight":1.0,"release":"0.3.0",'
        b'"feature_level":2,"state":"member","is_leaving":false,"guards_peers":false,"token_sha256":""}'
    )
    assert encode(NodeRecord(*fields)) == plain
    assert encode(NodeRecord(*fields, etcd="e:1")) == plain[:-1] + b',"etcd":"e:1"}'
    assert decode_node(plain).etcd == ""


@pytest.mark.parametrize(
    "module", [("hpack", None), ("google.protobuf.message_factory", object())], ids=["missing", "old"]
)
def test_a_port_without_its_packages_stops_the_start(tmp_path, monkeypatch, capsys, module):
    config = tmp_path / "cluster.yaml"
    config.write_text(
        '{cluster: c, replication: 1, nodes: [{id: n1, client: "a:1", peer: "a:2", etcd: "a:3"}]}'
    )
    monkeypatch.setitem(sys.modules, *module)
    assert main.run(["--config", str(config), "--node", "n1"]) == 2
    assert "pip install ." in capsys.readouterr().err
