"""The interface between the client's logic and its I/O.

The logic is written as *plans*: generators that yield *effects*, such as `Send`. A *driver* performs each
effect and answers it with an `Event`.
"""

from collections.abc import Generator, Mapping
from enum import Enum
from typing import Any, NamedTuple


class Request(NamedTuple):
    method: str
    target: str
    """The path and query, already percent-encoded."""
    headers: dict[str, str]
    """With `Connection`, the request gets a new connection, to the address that the name has now."""
    body: bytes


class Reply(NamedTuple):
    status: int
    headers: Mapping[str, str]
    """Case-insensitive, or with lower-case names."""
    body: bytes


class Fault(Enum):
    """Why a request got no reply."""

    NOT_SENT = "not sent"
    """No connection was made, so the server has certainly not seen the request."""
    LOST = "connection lost"
    TIMED_OUT = "no answer in time"
    GARBLED = "answer not understood"


class Failure(NamedTuple):
    fault: Fault
    detail: str


CLOSED = Failure(Fault.NOT_SENT, "the client is closed")
"""The answer to every request of a closed client. It ends the call that made the request."""
CLIENT_CLOSED = "client-closed"
"""The field `reason` of the error with which such a call ends."""
SLOW_NAME = Failure(Fault.NOT_SENT, "the look-up of its name takes too long")
"""The look-up goes on, so a later attempt may get through."""
UNSHARED = Failure(Fault.NOT_SENT, "the shared request was refused")
"""Nothing was executed, and the node is not at fault."""
QUIET = Failure(Fault.TIMED_OUT, "the request is still open")
OVERDUE = Failure(Fault.TIMED_OUT, "although the node answers probes")
REJECTED = Failure(Fault.LOST, "at some time since the last call")
"""A probe has failed, but not by silence. Its event may be much later than the failure."""


class Pending:
    """Lets a plan do something else while a request is open. If no response has begun after `quiet_s`, the
    driver stores the open connection in this object and reports QUIET. The next `Send` with this object sends
    nothing, and goes on waiting for the same response. The plan must close this object."""

    def __init__(self, quiet_s: float) -> None:
        self.quiet_s = quiet_s
        self.connection: Any = None

    def take(self) -> Any:
        connection, self.connection = self.connection, None
        return connection

    def close(self) -> None:
        if self.connection is not None:
            self.take().close()


class Send(NamedTuple):
    """Effect: send `request` to the node at `address` ("host:port") and wait at most `timeout_s`."""

    address: str
    request: Request
    timeout_s: float
    pending: Pending | None = None


class Open(NamedTuple):
    """Effect: like Send, but the body of a 200 response is a stream, which Receive reads. A plan has at most
    one stream: opening another closes the previous stream."""

    address: str
    request: Request
    timeout_s: float


class Receive(NamedTuple):
    """Effect: wait at most `timeout_s` for more of the open stream. The event has a `chunk` or a failure."""

    timeout_s: float


class Sleep(NamedTuple):
    """Effect: wait."""

    seconds: float


class Spawn(NamedTuple):
    """Effect: run another plan concurrently. That plan has already started, and `effect` is its pending
    effect."""

    plan: Generator[Send | Sleep, Event, Any]
    effect: Send | Sleep


class Event(NamedTuple):
    """The outcome of an effect, which the driver passes back to the plan. For a Send: a reply or a
    failure."""

    now: float
    """Seconds on a monotonic clock."""
    rng: float
    """Fresh random number in [0, 1)."""
    reply: Reply | None = None
    failure: Failure | None = None
    chunk: bytes | None = None
    """The bytes that a Receive got; empty at the end of the stream."""

    @classmethod
    def of(cls, now: float, rng: float, outcome: Reply | Failure | bytes | None) -> Event:
        """Build the event for an effect's outcome. `outcome` is None for effects without a result, like
        Sleep."""
        if isinstance(outcome, Reply):
            return cls(now, rng, outcome)
        if isinstance(outcome, Failure):
            return cls(now, rng, None, outcome)
        return cls(now, rng, chunk=outcome)
