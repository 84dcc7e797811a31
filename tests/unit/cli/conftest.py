from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from click.testing import Result

from tests.support.kvctl import run_kvctl
from tests.support.live_cluster import LiveCluster
from tests.support.processes import Work

type Run = Callable[..., Result]


def cluster_of(node_count: int, **options: Any) -> pytest.MarkDecorator:
    """A marker that passes these arguments to the test's `cluster` fixture."""
    make = partial(LiveCluster, node_count, **options)
    return pytest.mark.parametrize("cluster", [make], indirect=True, ids=[f"{node_count} nodes"])


@pytest.fixture
def work(tmp_path: Path) -> Iterator[Work]:
    made = Work(tmp_path)
    yield made
    made.end()


@pytest.fixture
def cluster(request: pytest.FixtureRequest) -> Iterator[LiveCluster]:
    """A cluster of one node, unless the test is marked with `cluster_of`."""
    with getattr(request, "param", LiveCluster)() as made:
        yield made


@pytest.fixture
def run(cluster: LiveCluster, monkeypatch: pytest.MonkeyPatch) -> Run:
    """Call kvctl in this process, with the cluster as its endpoints."""
    for name in ("KVCTL_TIMEOUT", "KVCTL_OUTPUT", "KVCTL_CONTEXT", "NO_COLOR"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("KVCTL_ENDPOINTS", ",".join(cluster.endpoints))
    return run_kvctl
