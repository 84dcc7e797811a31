"""Collects finished requests for the metrics and the access log. Handling them in batches takes a third of
the time of handling each alone."""

from collections.abc import Callable, Sequence
from typing import Any, Final, NamedTuple

from kvstore.gateway.call import GatewayCall

LINGER_S: Final = 0.1


class RequestRecord(NamedTuple):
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
    would_refuse: tuple[str, ...] = ()


class Journal:
    """Passes the collected records to `publish`, at most `LINGER_S` after the first of them."""

    def __init__(
        self,
        publish: Callable[[Sequence[RequestRecord]], None],
        wall_s: Callable[[], float],
        call_later: Callable[[float, Callable[[], None]], Any],
    ) -> None:
        self._publish = publish
        self._wall_s = wall_s
        self._call_later = call_later
        self._records: list[RequestRecord] = []

    def note(self, call: GatewayCall, now_s: float) -> None:
        if not self._records:
            self._call_later(LINGER_S, self.flush)
        principal = call.principal
        fields = (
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
            "" if principal is None else principal.subject,
            call.code,
            call.would_refuse,
        )
        # `tuple.__new__` is faster than the named tuple's own constructor.
        self._records.append(tuple.__new__(RequestRecord, fields))

    def flush(self) -> None:
        records, self._records = self._records, []
        if records:
            self._publish(records)
