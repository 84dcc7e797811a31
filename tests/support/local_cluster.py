"""Real node processes for tests; see `chaos/targets/local.py`, which the chaos scripts share."""

import os
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from chaos.targets.cluster import TargetError
from chaos.targets.local import LocalCluster

__all__ = ["LocalCluster", "StartCluster", "TargetError", "kvctl", "served_cluster"]

PROJECT = Path(__file__).resolve().parents[2]

type StartCluster = Callable[..., LocalCluster]


@contextmanager
def served_cluster(directory: Path, timeout_s: float = 120.0, **options: Any) -> Iterator[LocalCluster]:
    """A cluster whose shards all have leaders; killed at the end."""
    with LocalCluster(directory, **options) as cluster:
        cluster.answer_s = 15.0  # A busy machine can stall a healthy node for seconds.
        cluster.start()
        cluster.wait_until_served(timeout_s)
        yield cluster


def kvctl(
    cluster: LocalCluster, *arguments: str, asked: str | None = None
) -> subprocess.CompletedProcess[str]:
    """Run kvctl against all nodes, or only against the node `asked`."""
    endpoints = cluster.client.values() if asked is None else [cluster.client[asked]]
    environment = os.environ | {"KVCTL_ENDPOINTS": ",".join(endpoints)}
    command = [sys.executable, "-m", "kvstore.cli", *arguments]
    return subprocess.run(command, env=environment, cwd=PROJECT, capture_output=True, text=True, timeout=60)
