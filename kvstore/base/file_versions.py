"""Tells cheaply whether a file has changed."""

from pathlib import Path

from kvstore.base.interruptions import ignoring


def version_of(path: str) -> tuple[int, ...]:
    """A value that changes when the file is written or replaced. It is empty for a missing file."""
    with ignoring(OSError, ValueError):
        status = Path(path).stat()
        return status.st_ino, status.st_size, status.st_ctime_ns
    return ()
