"""The sample configurations for nginx and HAProxy in `deploy/`, with only their addresses changed."""

import threading
import time
from collections.abc import Iterator
from http.client import HTTPConnection, HTTPException
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest

from tests.support.balancers import NODES, WAIT_S, Balancer, haproxy, nginx
from tests.support.local_cluster import LocalCluster, served_cluster


def ask(port: int, method: str, target: str, body: bytes = b"", **headers: str) -> int:
    """The status, or 0 if the connection broke."""
    connection = HTTPConnection("127.0.0.1", port, timeout=WAIT_S)
    try:
        connection.request(
            method, target, body, {name.replace("_", "-"): value for name, value in headers.items()}
        )
        return connection.getresponse().status
    except OSError, HTTPException:
        return 0
    finally:
        connection.close()


class SilentNodes:
    """Nodes that carry out every write and break the connection before they answer it."""

    def __init__(self) -> None:
        self.seen: list[str] = []
        seen = self.seen

        class Handler(BaseHTTPRequestHandler):
            def do_PUT(self) -> None:
                seen.append(self.path)
                self.close_connection = True

            do_POST = do_DELETE = do_GET = do_PUT

        self._servers = [ThreadingHTTPServer(("127.0.0.1", 0), Handler) for _ in NODES]
        self.addresses = [f"127.0.0.1:{server.server_port}" for server in self._servers]

    def __enter__(self) -> SilentNodes:
        for server in self._servers:
            threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        return self

    def __exit__(self, *_: object) -> None:
        for server in self._servers:
            server.shutdown()
            server.server_close()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("method", "headers", "may_repeat"),
    [
        ("PUT", {"If_None_Match": "*"}, False),
        ("DELETE", {}, False),
        ("POST", {}, False),
        ("PUT", {"If_None_Match": "*", "Idempotency_Key": '"a"'}, True),
        ("POST", {"KV_Session": "s", "KV_Sequence": "1"}, True),
        ("GET", {}, True),
    ],
)
def test_nginx_repeats_only_what_a_node_does_once(
    tmp_path: Path, method: str, headers: dict[str, str], may_repeat: bool
) -> None:
    """By default nginx retries every PUT: a PUT with `If-None-Match: *` would succeed, then fail with 412."""
    with SilentNodes() as nodes, nginx(nodes.addresses, tmp_path) as port:
        assert ask(port, method, "/v1/kv/a", b"1", **headers) == 502
        assert len(nodes.seen) == (3 if may_repeat else 1)


@pytest.mark.slow
def test_haproxy_repeats_nothing_that_has_reached_a_node(tmp_path: Path) -> None:
    with SilentNodes() as nodes, haproxy(nodes.addresses, tmp_path) as port:
        assert ask(port, "PUT", "/v1/kv/a", b"1") == 502
        assert nodes.seen.count("/v1/kv/a") == 1


class Callers:
    """Sends requests through a load balancer without a pause; `failed` collects the unsuccessful answers."""

    def __init__(self, port: int, *, has_identity: bool, count: int = 4) -> None:
        self._has_identity = has_identity
        self.failed: list[tuple[str, int]] = []
        self.done = 0
        self._is_over = False
        self._threads = [threading.Thread(target=self._run, args=(port, number)) for number in range(count)]

    def __enter__(self) -> Callers:
        for thread in self._threads:
            thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._is_over = True
        for thread in self._threads:
            thread.join()

    def _run(self, port: int, number: int) -> None:
        turn = 0
        while not self._is_over:
            turn += 1
            method, body = ("PUT", b"1") if turn % 2 else ("GET", b"")
            headers = {"Idempotency_Key": f'"{id(self)}-{number}-{turn}"'} if self._has_identity else {}
            status = ask(port, method, f"/v1/kv/{number}", body, **headers)
            self.done += 1
            if status not in (200, 201):
                self.failed.append((method, status))


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    settings = {"timeouts": {"drain_s": 5}}
    with served_cluster(tmp_path_factory.mktemp("cluster"), shards=4, settings=settings) as served:
        yield served


@pytest.mark.slow
@pytest.mark.parametrize(("balancer", "has_identity"), [(nginx, True), (haproxy, False)])
def test_a_node_stops_and_comes_back_and_no_caller_notices(
    cluster: LocalCluster, tmp_path: Path, balancer: Balancer, has_identity: bool
) -> None:
    """HAProxy polls /readyz, and drops the node before it stops. nginx notices by a failed request, which it
    retries at another node if that is safe."""
    with balancer([cluster.client[name] for name in cluster.names], tmp_path) as port:
        cluster.wait_until_served(60)
        with Callers(port, has_identity=has_identity) as callers:
            assert cluster.stop("n2") == 0
            before = callers.done
            cluster.start("n2")
            cluster.wait_until_served(60)
            while callers.done < before + 50:
                time.sleep(0.01)
        assert callers.failed == []
