"""Keeps `--keep` from deleting a backup while it is read.

A reader takes a shared lock on the manifest. The lock needs no write permission, and is released if the
process dies.
"""

import os
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from kvstore.backup_format.manifest import MANIFEST

if sys.platform != "win32":
    import fcntl


@contextmanager
def held(directory: Path) -> Iterator[None]:
    """Protects the backup from deletion during the block, unless it is already gone or its file system has no
    locks."""
    with ExitStack() as stack:
        with suppress(OSError):
            fcntl.flock(stack.enter_context((directory / MANIFEST).open("rb")), fcntl.LOCK_SH)
        yield


@contextmanager
def unless_held(directory: Path) -> Iterator[bool]:
    """Yields whether the backup may be deleted. If so, new readers wait until the block ends."""
    path, is_free = directory / MANIFEST, True
    with ExitStack() as stack:
        try:
            # NFS grants an exclusive lock only on a file that is open for writing.
            file = stack.enter_context(path.open("r+b" if os.access(path, os.W_OK) else "rb"))
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except FileNotFoundError:
            pass
        except BlockingIOError:
            is_free = False
        yield is_free
