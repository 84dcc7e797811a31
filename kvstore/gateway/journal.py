"""Collects finished requests for the metrics and the access log. Handling them in batches takes a third of
the time of handling each alone."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, Final, NamedTuple

from kvstore.gateway.call import Call

GATHER_S: Final = 0.1


class Entry(NamedTuple):
    wall_s: float
    """Wall time at which the request ended."""
    seconds: float
    id: str
    method: str
    path: str
    """The path without the query."""
    status: int
    sent_bytes: int
    address: str
    route: str
    backend: str
    user: str
    code: str


class Journal:
    """Passes the collected records to `publish`, at most `GATHER_S` after the first of them."""

    def __init__(
        self,
        tell: Callable[[Sequence[Entry]], None],
        wall_s: Callable[[], float],
        call_later: Callable[[float, Callable[[], None]], Any],
    ) -> None:
        self._tell = tell
        self._wall_s = wall_s
        self._call_later = call_later
        self._entries: list[Entry] = []

    def note(self, call: Call, now_s: float) -> None:
        if not self._entries:
            self._call_later(GATHER_S, self.flush)
        who = call.principal
        self._entries.append(
            Entry(
                self._wall_s(),
                now_s - call.started_s,
                call.id,
                call.method,
                call.path or call.request.target.partition("?")[0],
                call.status,
                call.sent_bytes,
                call.address,
                call.route,
                call.backend,
                "" if who is None else who.subject,
                call.code,
            )
        )

    def flush(self) -> None:
        entries, self._entries = self._entries, []
        if entries:
            self._tell(entries)
