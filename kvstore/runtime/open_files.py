"""Divides the process's limit on open files between tablets and connections. Tablets come first, because the
store fails without a file that it needs, while an excess connection is only refused."""

from __future__ import annotations

import contextlib
from typing import NamedTuple

OWN_FILES = 80
"""Files reserved for standard streams, the event loop, listeners, unidentified connections to the peer port,
the log, snapshot transfers, and the inputs of compactions."""
PEER_FILES = 8
"""Sockets per peer: three lanes in each direction, and two for reconnecting."""
TABLET_FILES = 6
"""The files of an open tablet apart from its tables: lock, logs, manifest, directories."""
TABLES_MIN, TABLES_MAX = 10, 54
"""Open table files per tablet. RocksDB accepts no fewer; at the maximum, few reads need to reopen one."""
CONNECTIONS_MIN = 32
BACKLOG_MIN, BACKLOG_MAX = 32, 1024


class Shares(NamedTuple):
    tables: int
    """How many table files each tablet may keep open."""
    connections: int
    backlog: int
    """The listen backlog. The loop may accept this many connections at once, before any are counted."""
    is_tight: bool
    """The limit suffices only while the tablets are small and have few table files."""


def files_advised(tablets: int, peers: int, connections: int) -> int:
    """The limit at which tablets and connections both get their full share."""
    return _held(tablets, peers) + TABLES_MAX * tablets + connections + BACKLOG_MAX


def share(files: int, tablets: int, peers: int, connections: int) -> Shares | None:
    """Divide a limit of `files`. None if it is too low for all tablets and a few connections."""
    left = files - _held(tablets, peers)
    if left < CONNECTIONS_MIN + BACKLOG_MIN:
        return None
    wanted = max(left - connections - BACKLOG_MAX, left // 4) // max(1, tablets)
    tables = min(max(wanted, TABLES_MIN), TABLES_MAX)
    sockets = left - tables * tablets
    is_tight = sockets < CONNECTIONS_MIN + BACKLOG_MIN
    backlog = min(BACKLOG_MAX, max(BACKLOG_MIN, sockets // 4))
    return Shares(tables, min(connections, max(CONNECTIONS_MIN, sockets - backlog)), backlog, is_tight)


def _held(tablets: int, peers: int) -> int:
    return OWN_FILES + PEER_FILES * peers + TABLET_FILES * tablets


def raise_limit(wanted: int) -> int | None:
    """Raise the soft limit on open files to the hard limit, or to `wanted` if there is no hard limit. Returns
    the new soft limit, or None if there is none."""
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
