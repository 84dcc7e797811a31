"""The pytest plugin. Each fixture imports what it needs, so that other tests do not pay for it."""

from __future__ import annotations  # noqa: TID253 - signatures name types that are not imported

import os
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack
from typing import TYPE_CHECKING, Any

import pytest

if TYPE_CHECKING:
    from kvstore.client import Client
    from kvstore.testing.cluster import Cluster
    from kvstore.testing.fork_server import ForkServer

_CREDENTIALS = (
    "KVCTL_TOKEN_FILE",
    *("KVCTL_TOKEN", "KVCTL_CA", "KVCTL_CERT", "KVCTL_KEY", "KVGATEWAY_STORE_TOKEN", "KVGATEWAY_STORE_TLS"),
    *("KVGATEWAY_STORE_TLS_CA", "KVGATEWAY_STORE_TLS_CERTIFICATE", "KVGATEWAY_STORE_TLS_KEY"),
)
_ranks: dict[str, int] = {}
"""The rank of each running cluster, by its endpoints. The environment variables point at the highest."""


def pytest_configure(config: pytest.Config) -> None:
    config.pluginmanager.import_plugin("kvstore.testing.async_plugin")
    config.addinivalue_line("markers", 'kv_ports("redis", "etcd"): kvstore\'s nodes also open these ports')


@pytest.fixture
def kv(kv_node: Cluster) -> Client:
    """A client of a real kvstore node, which is new and empty for each test."""
    return kv_node.client()


@pytest.fixture
def kv_node(
    _kv_fork_server: ForkServer, request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch
) -> Iterator[Cluster]:
    """The node behind `kv`, as a cluster of one. KVCTL_ENDPOINTS has its address."""
    yield from _run(_kv_fork_server, request, 1, monkeypatch, rank=3)


@pytest.fixture
def kv_cluster(
    _kv_fork_server: ForkServer, request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch
) -> Iterator[Cluster]:
    """Three new kvstore nodes, which the test can kill and restart. KVCTL_ENDPOINTS has their addresses."""
    yield from _run(_kv_fork_server, request, 3, monkeypatch, rank=2)


@pytest.fixture(scope="module")
def kv_module(kv_module_node: Cluster) -> Client:
    """Like `kv`, but the tests of a module share the node and its data."""
    return kv_module_node.client()


@pytest.fixture(scope="module")
def kv_module_node(_kv_fork_server: ForkServer, request: pytest.FixtureRequest) -> Iterator[Cluster]:
    """The node behind `kv_module`, as a cluster of one."""
    with pytest.MonkeyPatch.context() as patch:
        yield from _run(_kv_fork_server, request, 1, patch, rank=1)


@pytest.fixture(scope="module")
def kv_module_cluster(_kv_fork_server: ForkServer, request: pytest.FixtureRequest) -> Iterator[Cluster]:
    """Like `kv_cluster`, but the tests of a module share the nodes and their data."""
    with pytest.MonkeyPatch.context() as patch:
        yield from _run(_kv_fork_server, request, 3, patch, rank=0)


@pytest.fixture
def kv_flags() -> Iterator[Callable[[Mapping[str, Any]], None]]:
    """`kv_flags({"checkout": True})` overrides flags and experiments in this process until the test ends."""
    from kvstore.apps import override_flags

    with ExitStack() as stack:

        def override(values: Mapping[str, Any]) -> None:
            stack.enter_context(override_flags(values))

        yield override


@pytest.fixture(scope="session")
def _kv_fork_server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ForkServer]:
    from kvstore.base import windows
    from kvstore.testing.fork_server import ForkServer

    if refusal := windows.refusal("a kvstore node"):
        pytest.fail(refusal, pytrace=False)
    server = ForkServer(tmp_path_factory.mktemp("kvstore"))
    yield server
    server.close()


def _run(
    server: ForkServer,
    request: pytest.FixtureRequest,
    node_count: int,
    patch: pytest.MonkeyPatch,
    *,
    rank: int,
) -> Iterator[Cluster]:
    """Run a cluster, and point the environment variables at it instead of at the developer's own cluster. If
    several clusters run, the variables point at the one with the highest rank, in whichever order they
    start."""
    from kvstore.testing.cluster import Cluster

    ports = [port for mark in request.node.iter_markers("kv_ports") for port in mark.args]
    with Cluster(server, node_count, ports) as cluster:
        endpoints = ",".join(cluster.endpoints)
        if rank >= _ranks.get(os.environ.get("KVCTL_ENDPOINTS", ""), rank):
            patch.setenv("KVCTL_ENDPOINTS", endpoints)
            patch.setenv("KVCTL_CONTEXT", "")
            if "KVGATEWAY_STORE" in os.environ:
                patch.setenv("KVGATEWAY_STORE", endpoints)
            if "redis" in ports:
                patch.setenv("REDIS_URL", cluster.redis_urls[0])
            for name in _CREDENTIALS:
                patch.delenv(name, raising=False)
        _ranks[endpoints] = rank
        try:
            yield cluster
        finally:
            del _ranks[endpoints]
