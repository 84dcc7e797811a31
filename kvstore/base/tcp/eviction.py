"""Decides which open connection is closed to admit a new one, when the number of connections is at its cap.

They are closed in this order:

1. HTTP connections that have long been idle. Their clients expect an idle timeout, and reconnect unharmed.
2. Long-idle *sessions*, which are the connections of the other ports. Their next command may fail.
3. Connections whose peer is slow.
4. Other idle connections.
5. New connections, but only those beyond half of all connections. Otherwise a flood of silent ones would lock
   every other caller out.
6. Idle connections inside a transaction.
7. Long polls and watches whose peer has closed its end, because it may still be reading.

Subscribers that keep reading, and callers that wait for a response, are never closed.
"""

import math
from collections.abc import Sequence
from operator import attrgetter
from typing import Final

from kvstore.base.tcp.connection import Connection

LONG_IDLE_S: Final = 10.0
NEWCOMER_S: Final = 2.0
"""A peer counts as slow once it has taken this long over its handshake, a request, or reading a response."""

_LONG_IDLE, _LONG_IDLE_SESSION, _SLOW, _IDLE, _NEWCOMER, _IN_TRANSACTION, _ABANDONED, _IN_USE = range(8)


class EvictionOrder:
    """Ranks the connections once, so that a crowd of new ones does not cost a search for each."""

    def __init__(self, connections: Sequence[Connection], now_s: float) -> None:
        self._now_s = now_s
        self.is_stale = False
        """A new order may find a connection where this one finds none."""
        self._ranks: list[list[Connection]] = [[] for _ in range(_IN_USE)]
        """In each rank, the last connection goes first."""
        for each in reversed(connections):
            if (rank := self._rank_of(each)) != _IN_USE:
                self._ranks[rank].append(each)
        for ranked in self._ranks:
            ranked.sort(key=attrgetter("since_s"), reverse=True)
        del self._ranks[_NEWCOMER][: len(connections) // 2]
        others = (each for ranked in self._ranks[_SLOW:] for each in ranked if not _is_session(each))
        self._next_long_idle_s = min((each.since_s for each in others), default=now_s) + LONG_IDLE_S
        """From this time on, another HTTP connection may have to go before the sessions."""

    def end_turn(self) -> None:
        """Keep only the long-idle connections, whose order still holds in later turns of the event loop."""
        self.is_stale = True
        del self._ranks[_SLOW:]

    def pop(self, now_s: float) -> Connection | None:
        if self.is_stale and now_s >= self._next_long_idle_s:
            del self._ranks[_LONG_IDLE_SESSION:]
        for rank, ranked in enumerate(self._ranks):
            while ranked:
                if self._rank_of(connection := ranked.pop()) == rank and not connection.has_waiting_input:
                    return connection
        return None

    def _rank_of(self, connection: Connection) -> int:
        is_in_use = not (connection.is_slow or connection.is_idle)
        if is_in_use and not connection.may_be_abandoned:
            return _IN_USE
        waited_s = self._now_s - max(connection.since_s, connection.opened_s)
        if is_in_use:
            return _ABANDONED if waited_s >= NEWCOMER_S else _IN_USE
        if not connection.is_slow:
            if connection.is_in_transaction:
                return _IN_TRANSACTION
            if waited_s >= LONG_IDLE_S:
                return _LONG_IDLE_SESSION if _is_session(connection) else _LONG_IDLE
            if not connection.awaits_first_request:
                return _IDLE
        return _SLOW if waited_s >= NEWCOMER_S else _NEWCOMER


def _is_session(connection: Connection) -> bool:
    return connection.listener.limits.idle_s == math.inf
