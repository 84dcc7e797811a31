"""Restores a backup into a second cluster."""

from __future__ import annotations

from pathlib import Path

from click.testing import Result

from tests.support.live_cluster import LiveCluster
from tests.unit.cli.conftest import Run


def restore(run: Run, into: LiveCluster, directory: Path, *more: str) -> Result:
    return run("backup", "restore", str(directory), "--endpoints", into.endpoints[0], *more)
