"""Runs kvctl against real nodes, and waits for the moments of an archive."""

import time
from pathlib import Path

from kvstore.backup.archive.catalog import Catalog
from kvstore.backup.archive.moments import text_of
from tests.support.kvctl import run_kvctl
from tests.support.local_cluster import LocalCluster


def done(cluster: LocalCluster, *arguments: str) -> str:
    found = run_kvctl(*arguments, "--endpoints", cluster.client["n1"], "--timeout", "60s")
    assert found.exit_code == 0, found.stderr
    return found.stdout


def recorded(cluster: LocalCluster, directory: Path) -> str:
    """Returns a moment that has all writes so far: that of the second cut from now on."""
    time_ms = time.time() * 1000
    for _ in range(2):

        def is_later(time_ms: float = time_ms) -> bool:
            return any(span.last_ms > time_ms for span in Catalog(directory).spans)

        cluster.wait_until(is_later, 120, "no cut was recorded")
        time_ms = Catalog(directory).spans[-1].last_ms
    return text_of(time_ms)
