"""Who may have how many files open. The store comes first: it cannot go on without one that it needs, while a
connection too many is only turned away."""

from __future__ import annotations

import contextlib
from typing import NamedTuple

OWN_FILES = 80
"""Standard streams, loop, listeners, strangers at the peer port, the log, snapshots on their way, and what
compactions read beside the tables that are open anyway."""
PEER_FILES = 8
"""Three lanes in each direction, and attempts at new ones."""
TABLET_FILES = 6
"""What an open tablet holds beside its tables: lock, logs, manifest, directories."""
TABLES_MIN, TABLES_MAX = 10, 54
"""Tables that a tablet keeps open: RocksDB takes no less; with more, few look-ups open one anew."""
CONNECTIONS_MIN = 32
BACKLOG_MIN, BACKLOG_MAX = 32, 1024


class Shares(NamedTuple):
    tables: int
    """For each tablet."""
    connections: int
    backlog: int
    """Connections that the loop may accept in one go, before any can be counted."""
    is_tight: bool
    """The store's share holds only as long as there is little in it."""


def files_advised(tablets: int, peers: int, connections: int) -> int:
    """As many as leave nobody short."""
    return _held(tablets, peers) + TABLES_MAX * tablets + connections + BACKLOG_MAX


def share(files: int, tablets: int, peers: int, connections: int) -> Shares | None:
    """How `files` are shared; None if they would not even open all tablets and serve a few connections."""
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
    """Let the process open as many files as it may, at least `wanted` if nothing bounds it. Returns how many
    that are; None: no limit is known."""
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
