from collections.abc import Iterator

import pytest

from tests.support.live_cluster import LiveCluster
from tests.unit.cli.conftest import Run


@pytest.fixture
def filled(run: Run, cluster: LiveCluster) -> LiveCluster:
    cluster.fill({b"k%02d" % number: b"v" for number in range(40)})
    run("lease", "grant", "90s", "--id", "w7")
    run("put", "leased", "here", "--lease", "w7", "--content-type", "a/b")
    return cluster


@pytest.fixture
def new() -> Iterator[LiveCluster]:
    """An empty cluster to restore into."""
    with LiveCluster() as made:
        yield made
