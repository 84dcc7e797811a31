"""Divides the process's limit on open files between tablets and connections. A tablet is the RocksDB database
of one replica. Tablets come first, because the store fails if it cannot open a file, while an excess
connection is only refused."""

import contextlib
import os
from typing import NamedTuple

OWN_FILES = 80
"""Files reserved for standard streams, the event loop, listeners, connections from nodes that have not
identified themselves yet, the write-ahead log, snapshot transfers, and the inputs of RocksDB's compactions.
"""
PEER_FILES = 8
"""Sockets per other node: three connections in each direction, and two spare for reconnecting."""
TABLET_FILES = 6
"""The files of an open tablet apart from its table (SST) files: lock, logs, manifest, directories."""
FLUSH_FILES = 1
"""A flush leaves a tablet with one more open table file. All tablets may flush together."""
TABLES_MIN, TABLES_MAX = 10, 54
"""Bounds on the number of RocksDB's table files that each tablet keeps open. RocksDB accepts no fewer than
`TABLES_MIN`. `TABLES_MAX` files hold about 800 MiB; with only that many, a larger tablet would have to reopen
files all the time."""
SPARE_TABLES_MAX = 2000
"""How many further table files a tablet may keep open if the process has descriptors to spare. Only a quarter
of the spare descriptors is divided among the tablets. The rest is left for tablets that are added later,
because a tablet that is already open does not give any back."""
CONNECTIONS_MIN = 32
BACKLOG_MIN, BACKLOG_MAX = 32, 1024


class Shares(NamedTuple):
    tables: int
    """How many table files each tablet may keep open."""
    connections: int
    backlog: int
    """The listen backlog. It needs files too, because the event loop may accept this many connections at
    once, before the server can refuse any."""
    is_tight: bool
    """True if the shares add up to more than the limit, which then suffices only while tablets have few
    files."""


def files_advised(tablets: int, peers: int, connections: int) -> int:
    """The limit at which tablets and connections both get their full share."""
    return _held(tablets, peers) + TABLES_MAX * tablets + connections + BACKLOG_MAX


def share(files: int, tablets: int, peers: int, connections: int) -> Shares | None:
    """Divide a limit of `files` open files. The other arguments are the numbers of tablets, other nodes and
    wanted connections. Return None if the limit is too low for all tablets and a few connections."""
    left = files - _held(tablets, peers)
    if left < CONNECTIONS_MIN + BACKLOG_MIN:
        return None
    wanted = max(left - connections - BACKLOG_MAX, left // 4) // max(1, tablets)
    tables = min(max(wanted, TABLES_MIN), TABLES_MAX)
    spare = max(0, files - files_advised(tablets, peers, connections))
    tables += min(SPARE_TABLES_MAX, spare // 4 // max(1, tablets))
    sockets = left - tables * tablets
    is_tight = sockets < CONNECTIONS_MIN + BACKLOG_MIN
    backlog = min(BACKLOG_MAX, max(BACKLOG_MIN, sockets // 4))
    return Shares(tables, min(connections, max(CONNECTIONS_MIN, sockets - backlog)), backlog, is_tight)


def _held(tablets: int, peers: int) -> int:
    return OWN_FILES + PEER_FILES * peers + TABLET_FILES * tablets


def raise_limit(wanted: int) -> int | None:
    """Raise the soft limit on open files to the hard limit, or to `wanted` if the hard limit is infinite.
    Returns the new soft limit, or None if open files are not limited."""
    try:
        import resource
    except ImportError:  # not a Unix
        return None
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft == resource.RLIM_INFINITY:
        return None
    allowed = max(soft, wanted) if hard == resource.RLIM_INFINITY else hard
    if allowed > soft:
        with contextlib.suppress(OSError, ValueError):
            resource.setrlimit(resource.RLIMIT_NOFILE, (allowed, hard))
            soft = allowed
    return soft


def spare_files(tablets: int) -> int:
    """The descriptors that are free now, less those that the process may need at once."""
    try:
        free = os.sysconf("SC_OPEN_MAX") - len(os.listdir("/dev/fd"))
    except OSError:  # Listing needs a descriptor too.
        free = 0
    return free - OWN_FILES - FLUSH_FILES * tablets
