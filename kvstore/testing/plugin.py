"""The pytest plugin. Each fixture imports what it needs, so that other tests do not pay for it."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack
from typing import TYPE_CHECKING, Any

import pytest

if TYPE_CHECKING:
    from kvstore.client import Client
    from kvstore.testing.cluster import Cluster
    from kvstore.testing.fork_server import ForkServer


def pytest_configure(config: pytest.Config) -> None:
    config.pluginmanager.import_plugin("kvstore.testing.async_plugin")


@pytest.fixture
def kv(kv_node: Cluster) -> Client:
    """A client of a real kvstore node, which is new and empty for each test."""
    return kv_node.client()


@pytest.fixture
def kv_node(_kv_fork_server: ForkServer, monkeypatch: pytest.MonkeyPatch) -> Iterator[Cluster]:
    """The node behind `kv`, as a cluster of one. KVCTL_ENDPOINTS has its address."""
    from kvstore.testing.cluster import Cluster

    with Cluster(_kv_fork_server, 1) as cluster:
        monkeypatch.setenv("KVCTL_ENDPOINTS", cluster.endpoints[0])
        monkeypatch.setenv("KVCTL_CONTEXT", "")
        yield cluster


@pytest.fixture
def kv_cluster(_kv_fork_server: ForkServer) -> Iterator[Cluster]:
    """Three new kvstore nodes, which the test can kill and restart."""
    from kvstore.testing.cluster import Cluster

    with Cluster(_kv_fork_server, 3) as cluster:
        yield cluster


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
    from kvstore.testing.fork_server import ForkServer

    server = ForkServer(tmp_path_factory.mktemp("kvstore"))
    yield server
    server.close()
