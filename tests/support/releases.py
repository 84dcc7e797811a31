"""Released commits, taken from the git history."""

import atexit
import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import cache
from pathlib import Path

import pytest

PROJECT = Path(__file__).resolve().parents[2]
LAST_RELEASE = "717208cf8"
"""The commit of release 0.10. Its nodes and programs must work with today's."""
LAST_VERSION = "0.10.0"
OLDEST_CLIENT = "4604a584"
"""The commit of release 0.9. Programs on Python 3.13 and older have only its client."""


def check_out(revision: str, place: Path, *paths: str) -> Path:
    """Write these paths of a commit, or all of it, into the directory `place`."""
    archive = ["git", "-C", str(PROJECT), "archive", revision, *paths]
    try:
        packed = subprocess.run(archive, check=True, capture_output=True).stdout
    except OSError, subprocess.CalledProcessError:
        pytest.skip(f"needs git and a history that reaches back to {revision}")
    subprocess.run(["tar", "x", "-C", str(place)], input=packed, check=True)
    return place


def released(revision: str, place: Path) -> Path:
    """Link the package of a release into the directory `place`. Tests share it, so it is compiled once."""
    (place / "kvstore").unlink(missing_ok=True)
    (place / "kvstore").symlink_to(_package_of(revision))
    return place


@contextmanager
def released_program(code: Path, *endpoints: str, prefix: str = "old/") -> Iterator[Callable[[], None]]:
    """Runs `released_program.py` with the package in `code`, and fails if any of its calls does. Yields a
    function that waits until it has finished another round of its work."""
    with subprocess.Popen(
        [sys.executable, "-P", Path(__file__).with_name("released_program.py"), ",".join(endpoints), prefix],
        cwd=code,
        env=os.environ | {"PYTHONPATH": str(code), "PYTHONDONTWRITEBYTECODE": ""},
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    ) as program:

        def finish_a_round() -> None:
            print(file=program.stdin, flush=True)
            assert program.stdout.readline() == "ok\n"

        try:
            yield finish_a_round
            program.stdin.close()
            assert program.wait(60) == 0
        finally:
            program.kill()


@cache
def _package_of(revision: str) -> Path:
    place = Path(tempfile.mkdtemp(prefix="kvstore-release-"))
    atexit.register(shutil.rmtree, place, ignore_errors=True)
    return check_out(revision, place, "kvstore") / "kvstore"
