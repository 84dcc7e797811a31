"""Restores a backup into a second cluster."""

from pathlib import Path
from typing import Any

import pytest
from click.testing import Result

from kvstore.backup.full.copying import Copier
from kvstore.backup_format.manifest import Manifest
from tests.support.live_cluster import LiveCluster
from tests.unit.cli.conftest import Run


def restore(run: Run, into: LiveCluster, directory: Path, *more: str) -> Result:
    return run("backup", "restore", str(directory), "--endpoints", into.endpoints[0], *more)


def as_if_resumed(monkeypatch: pytest.MonkeyPatch) -> None:
    """A resumed backup does not know the marks of its cut, so it lists the leases as they are now."""
    copy = Copier.copy

    def without_marks(copier: Copier, *given: Any) -> Manifest:
        copier._lease_marks.clear()
        return copy(copier, *given)

    monkeypatch.setattr(Copier, "copy", without_marks)
