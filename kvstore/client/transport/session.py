"""The identities of a client's writes: a session and a sequence number, by which a retry is applied once.

The store keeps the result of each write until the client acknowledges it. To do that, every write carries the
lowest sequence number that is still unfinished (`KV-Acked-Below`). The unfinished numbers of a session must
lie within a window. If a stuck write would block the window, the client starts a new session instead of
waiting. Calls that wait in the store, like takes, have a session of their own, so that they hold back no
acknowledgement of other writes (`order.py`).

This module does no I/O and draws no random numbers: the caller supplies the session names.
"""

import json
import math
from collections.abc import Callable
from typing import TYPE_CHECKING

from kvstore.client.transport import codec
from kvstore.client.transport.exchange import Request, Send

if TYPE_CHECKING:
    from kvstore.client.transport.plan import ClientCore, Plan

WINDOW = 1024
"""The size of the window of open sequence numbers that the store supports (see `/v1/info`)."""
SESSION_END_S = 0.5
"""How long closing a client waits for this request."""
BACKGROUND_S_MAX = 2.0
"""How long closing a client waits for background work, like the release of locks."""


class Session:
    """A random name and its sequence numbers."""

    __slots__ = ("_finished", "acked_below", "answered_by", "deadline", "name", "next_sequence", "shards")

    def __init__(self, name: str) -> None:
        self.name = name
        self.next_sequence = 1
        self.acked_below = 1
        """All lower sequence numbers are finished: the client will never send them again."""
        self._finished: set[int] = set()
        self.deadline = -math.inf
        """The latest deadline of its writes so far."""
        self.shards: set[int] = set()
        """The shards that are known to keep results of this session."""
        self.answered_by: str | None = None
        """The address of the node that last answered a write of this session."""

    @property
    def is_full(self) -> bool:
        return self.next_sequence - self.acked_below >= WINDOW

    @property
    def open_count(self) -> int:
        return self.next_sequence - self.acked_below - len(self._finished)

    def begin(self) -> Ticket:
        self.next_sequence += 1  # before any call, at which a signal handler could make a write of its own
        return Ticket(self, self.next_sequence - 1)

    def finish(self, sequence: int) -> None:
        self._finished.add(sequence)
        while self.acked_below in self._finished:
            self._finished.remove(self.acked_below)
            self.acked_below += 1


class Ticket:
    """The identity of one write, from its first attempt to its last."""

    __slots__ = ("_session", "_user_count", "sequence")

    def __init__(self, session: Session, sequence: int) -> None:
        self._session = session
        self._user_count = 1
        self.sequence = sequence

    @property
    def session(self) -> str:
        return self._session.name

    @property
    def owner(self) -> Session:
        return self._session

    @property
    def acked_below(self) -> int:
        """The session's lowest unfinished sequence number, which is at most this write's. Read it anew for
        each attempt, because other writes may have finished."""
        return self._session.acked_below

    @property
    def is_open(self) -> bool:
        return self._user_count > 0

    @property
    def headers(self) -> tuple[tuple[str, str], ...]:
        """The headers by which a later request refers to this write."""
        return ("KV-Session", self.session), ("KV-Sequence", str(self.sequence))

    def note_answer(self, address: str, shard: int) -> None:
        """Record that the shard has answered the write, and therefore keeps its result."""
        self._session.shards.add(shard)
        self._session.answered_by = address

    def keep_open(self) -> None:
        """Make the store keep the write's result for longer: `finish` must now be called one more time before
        the result is released."""
        self._user_count += 1

    def finish(self) -> None:
        """Record that this write will not be sent again. Must be called exactly once."""
        self._user_count -= 1
        if not self._user_count:
            self._session.finish(self.sequence)


class Sessions:
    """Issues tickets, and starts a new session when the window of the current session is full."""

    __slots__ = ("_current", "_mint")

    def __init__(self, mint: Callable[[], str]) -> None:
        self._mint = mint
        """Returns a random 128-bit name in hex, which must be unique even across a fork."""
        self._current: dict[bool, Session] = {}
        """By whether it is for calls that wait."""

    @property
    def current(self) -> list[Session]:
        return list(self._current.values())

    def abandon(self) -> None:
        """Have the next write begin a new session."""
        self._current = {}

    def begin(self, *, is_waiting: bool = False) -> Ticket:
        session = self._current.get(is_waiting)
        if session is None or session.is_full:
            session = self._current[is_waiting] = Session(self._mint())
        return session.begin()


def end_session(core: ClientCore) -> Plan[None]:
    """Acknowledge the finished writes of each current session, at the node that last answered one of them.

    Each write acknowledges only earlier writes, so the last result would otherwise be kept until the session
    expires. This last request of a client only saves the store space, so its failure is ignored."""
    for session in core.sessions.current:
        yield from _end(session)


def _end(session: Session) -> Plan[None]:
    if session.answered_by is None or not session.shards:
        return
    headers = {
        "Content-Type": "application/json",
        "KV-Timeout": codec.milliseconds(SESSION_END_S),
        "KV-Session": session.name,
        "KV-Sequence": str(session.next_sequence),
        "KV-Acked-Below": str(session.acked_below),
    }
    body = json.dumps({"ops": [], "shards": sorted(session.shards)}).encode()
    session.shards.clear()
    yield Send(session.answered_by, Request("POST", "/v1/batch", headers, body), SESSION_END_S)
