"""Clients with TLS: which certificates they trust, which nodes they use, and no fallback to plain text."""

import asyncio
import ssl
import subprocess
import sys
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest
import uvloop

from kvstore.base.tcp.listener import TlsPort
from kvstore.base.tls.certificates import Certificate, client_context
from kvstore.client import AsyncClient, Client, InvalidArgument, Unavailable
from kvstore.client.transport.routes import Routes
from tests.support.certificates import Certificates
from tests.support.http_socket import serving
from tests.support.kvctl import run_kvctl
from tests.support.live_cluster import SHARDS, LiveCluster

VALUE = b"x" * 300_000


@pytest.fixture(scope="module")
def made(tmp_path_factory: pytest.TempPathFactory) -> Certificates:
    return Certificates(tmp_path_factory.mktemp("certs"))


@pytest.fixture
def cluster(made: Certificates) -> Iterator[LiveCluster]:
    with LiveCluster(3, Certificate(made.node("n1")).accepting()) as cluster:
        yield cluster


@pytest.mark.slow
def test_a_blocking_client_reads_and_writes(cluster: LiveCluster, made: Certificates) -> None:
    with Client(*cluster.endpoints, tls=made.ca) as client:
        for number in range(20):
            client.put(f"key/{number}", VALUE)
        item = client.get("key/7")
    assert item is not None
    assert item.value == VALUE
    assert len({seen.node for seen in cluster.requests("PUT")}) <= 3


@pytest.mark.slow
@pytest.mark.parametrize("run", [asyncio.run, uvloop.run])
def test_an_asyncio_client_reads_and_writes(run: object, cluster: LiveCluster, made: Certificates) -> None:
    async def work() -> bytes:
        async with AsyncClient(*cluster.endpoints, tls=made.ca) as client:
            await asyncio.gather(*(client.put(f"key/{number}", VALUE) for number in range(5)))
            item = await client.get("key/4")
            return b"" if item is None else item.value

    assert run(work()) == VALUE  # type: ignore[operator]


@pytest.mark.slow
def test_threads_share_a_client(cluster: LiveCluster, made: Certificates) -> None:
    with Client(*cluster.endpoints, tls=made.ca) as client:
        threads = [
            threading.Thread(target=lambda n=n: [client.put(f"{n}/{i}", "v") for i in range(20)])
            for n in range(8)
        ]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        assert client.get("7/19") is not None


def test_nodes_of_another_authority_are_not_believed(cluster: LiveCluster, tmp_path: Path) -> None:
    strange = Certificates(tmp_path)
    with (
        Client(*cluster.endpoints, tls=strange.ca, timeout=0.5) as client,
        pytest.raises(Unavailable, match="its certificate is refused: "),
    ):
        client.put("a", "b")
    assert cluster.seen == []


def test_a_name_that_the_certificate_lacks_is_not_believed(cluster: LiveCluster, made: Certificates) -> None:
    port = cluster.endpoints[0].rpartition(":")[2]
    with (
        Client(f"https://127.0.0.2:{port}", tls=made.ca, timeout=0.5) as client,
        pytest.raises(Unavailable, match=r"refused"),
    ):
        client.get("a")


@pytest.mark.slow
def test_what_asks_for_tls_never_goes_in_plain(made: Certificates) -> None:
    """Keys that a node without TLS leads are reached through the other nodes."""
    with (
        LiveCluster(3, Certificate(made.node("n1")).accepting(), plain=["n2"]) as cluster,
        Client(cluster.endpoints[0], tls=made.ca) as client,
    ):
        for shard in range(SHARDS):
            client.put(cluster.key_of_shard(shard), "v")
    assert "n2" not in {seen.node for seen in cluster.seen}


def test_a_leader_that_is_not_known_to_speak_tls_is_not_asked_directly() -> None:
    routes = Routes(["https://a:1"])
    routes.learn_leader(0, "n2", "b:2")
    assert routes.leader_of(0) is None
    plain = Routes(["a:1"])
    plain.learn_leader(0, "n2", "b:2")
    assert plain.leader_of(0) == "b:2"


def test_mixed_or_useless_settings_are_refused(made: Certificates) -> None:
    for endpoints, tls, message in (
        (["https://a:1", "b:2"], made.ca, "either all endpoints begin with https://, or none"),
        (["a:1"], made.ca, "these are plain"),
        (["https://a:1"], "/none", "/none: No such file"),
    ):
        for kind in (Client, AsyncClient):
            with pytest.raises(InvalidArgument, match=message):
                kind(*endpoints, tls=tls)


@pytest.mark.slow
def test_a_context_of_the_callers_own_is_used(cluster: LiveCluster, made: Certificates) -> None:
    own = made.client("ann")
    context = client_context(made.ca, own.certificate, own.key)
    with Client(*cluster.endpoints, tls=context) as client:
        client.put("a", "b")
    assert isinstance(context, ssl.SSLContext)


@pytest.mark.slow
def test_plain_clients_do_not_load_what_tls_needs() -> None:
    program = "import sys; from kvstore.client import Client; Client('a:1'); sys.exit('ssl' in sys.modules)"
    assert subprocess.run([sys.executable, "-c", program], check=False).returncode == 0


@pytest.mark.slow
def test_kvctl_takes_files_from_options_and_variables(
    cluster: LiveCluster, made: Certificates, monkeypatch: pytest.MonkeyPatch
) -> None:
    own = made.client("ann")
    endpoints = ("--endpoints", ",".join(cluster.endpoints))
    files = ("--ca", made.ca, "--cert", own.certificate, "--key", own.key)
    assert run_kvctl("put", "a", "b", *endpoints, *files).exit_code == 0
    monkeypatch.setenv("KVCTL_CA", made.ca)
    assert run_kvctl("get", "a", *endpoints).stdout == "b"
    refused = run_kvctl("get", "a", *endpoints, "--ca", "/none")
    assert (refused.exit_code, "/none: No such file" in refused.stderr) == (2, True)
    plain = run_kvctl("get", "a", "--endpoints", "127.0.0.1:1", "--ca", made.ca)
    assert (plain.exit_code, "endpoints that begin with https://" in plain.stderr) == (2, True)


@pytest.mark.slow
def test_a_command_of_watch_does_not_take_the_changed_key_for_a_file(
    cluster: LiveCluster, made: Certificates, monkeypatch: pytest.MonkeyPatch
) -> None:
    own = made.client("ann")
    both = Path(own.certificate).with_name("both.pem")
    both.write_bytes(Path(own.certificate).read_bytes() + Path(own.key).read_bytes())
    for name, value in {"CA": made.ca, "CERT": str(both), "KEY": "user/1", "EVENT": "put"}.items():
        monkeypatch.setenv(f"KVCTL_{name}", value)
    assert run_kvctl("put", "a", "b", "--endpoints", cluster.endpoints[0]).exit_code == 0


@pytest.mark.slow
@pytest.mark.parametrize("kind", [Client, AsyncClient])
async def test_a_write_that_no_node_read_for_its_certificate_has_not_happened(
    kind: type, made: Certificates, tmp_path: Path
) -> None:
    strange = Certificates(tmp_path).client("eve")
    context = client_context(made.ca, strange.certificate, strange.key)
    seen: list[object] = []
    async with serving(seen.append, tls=TlsPort(Certificate(made.node("n1")).accepting)) as running:
        client = kind(f"https://127.0.0.1:{running.port}", tls=context, timeout=2.0, direct=False)
        with pytest.raises(Unavailable, match="refuses this side's certificate"):
            await (client.put("a", "b") if kind is AsyncClient else asyncio.to_thread(client.put, "a", "b"))
        await (client.close() if kind is AsyncClient else asyncio.to_thread(client.close))
    assert seen == []
