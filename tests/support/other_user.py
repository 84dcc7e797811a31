"""Makes file permissions take effect even if the tests run as root, which may read every file."""

import os
import shutil
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

NOBODY = 65534


@contextmanager
def as_other_user() -> Iterator[None]:
    """If the process runs as root, switch to an unprivileged user for the block."""
    is_root = os.geteuid() == 0
    if is_root:
        os.seteuid(NOBODY)
    try:
        yield
    finally:
        if is_root:
            os.seteuid(0)


@contextmanager
def open_place() -> Iterator[Path]:
    """A directory that all users may enter and write to, unlike pytest's temporary directories."""
    place = Path(tempfile.mkdtemp())
    place.chmod(0o777)
    try:
        yield place
    finally:
        shutil.rmtree(place)
