"""Tables on disk, for work on more keys than fit in memory."""

import sqlite3
from collections.abc import Iterator
from contextlib import closing, contextmanager

from kvstore.backup.errors import BackupError


@contextmanager
def database(schema: str) -> Iterator[sqlite3.Connection]:
    """Opens a temporary SQLite database. It keeps 2 MB in memory, and the rest in a file that disappears when
    the database is closed or the process dies."""
    with closing(sqlite3.connect("")) as tables:
        try:
            tables.executescript(f"PRAGMA journal_mode = OFF; PRAGMA synchronous = OFF; {schema}")
            yield tables
        except sqlite3.OperationalError as error:
            step = "set TMPDIR to a directory with more room (the default is /var/tmp)"
            raise BackupError(f"a temporary file cannot be written: {error}", step) from error
