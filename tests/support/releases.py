"""The released commits, taken from the git history."""

from __future__ import annotations

import atexit
import shutil
import subprocess
import tempfile
from functools import cache
from pathlib import Path

import pytest

PROJECT = Path(__file__).resolve().parents[2]
RELEASES = {
    "0.1": "2f8004d",
    "0.2": "e2f4ddf",
    "0.3": "097fbee5",
    "0.4": "6fe02347",
    "0.5": "da47dc07",
    "0.6": "7fd086c3",
    "0.7": "923bcb6d",
    "0.8": "084be0b9",
}
"""The commit of each release, oldest first."""
FIRST_RELEASE, SECOND_RELEASE = RELEASES["0.1"], RELEASES["0.2"]


def check_out(revision: str, place: Path, *paths: str) -> Path:
    """Write these paths of a commit, or all of it, into the directory `place`."""
    archive = ["git", "-C", str(PROJECT), "archive", revision, *paths]
    try:
        packed = subprocess.run(archive, check=True, capture_output=True).stdout
    except (OSError, subprocess.CalledProcessError):
        pytest.skip(f"needs git and a history that reaches back to {revision}")
    subprocess.run(["tar", "x", "-C", str(place)], input=packed, check=True)
    return place


def released(revision: str, place: Path) -> Path:
    """Link the package of a release into the directory `place`. Tests share it, so it is compiled once."""
    (place / "kvstore").unlink(missing_ok=True)
    (place / "kvstore").symlink_to(_package_of(revision))
    return place


@cache
def _package_of(revision: str) -> Path:
    place = Path(tempfile.mkdtemp(prefix="kvstore-release-"))
    atexit.register(shutil.rmtree, place, ignore_errors=True)
    return check_out(revision, place, "kvstore") / "kvstore"
