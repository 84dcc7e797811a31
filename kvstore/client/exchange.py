"""One HTTP exchange as values: what a plan asks a driver to send, and what came of it."""

from __future__ import annotations

from collections.abc import Generator, Mapping
from enum import Enum
from typing import Any, NamedTuple


class Request(NamedTuple):
    method: str
    target: str
    """Path and query, percent-encoded: goes on the wire as it is."""
    headers: dict[str, str]
    body: bytes


class Reply(NamedTuple):
    status: int
    headers: Mapping[str, str]
    """Case-insensitive, or with lower-case names."""
    body: bytes


class Fault(Enum):
    """How an exchange without a reply ended, by what the server may have done."""

    NOT_SENT = "not sent"
    """No connection: the server surely saw nothing."""
    LOST = "connection lost"
    TIMED_OUT = "no answer in time"
    GARBLED = "answer not understood"


class Failure(NamedTuple):
    fault: Fault
    detail: str


class Send(NamedTuple):
    """Effect: send `request` to the node at `address` ("host:port") and wait at most `timeout_s`."""

    address: str
    request: Request
    timeout_s: float


class Open(NamedTuple):
    """Effect: like Send, but the body of an answer with status 200 is a stream, read by Receive. A plan has
    one stream: opening another closes the one before."""

    address: str
    request: Request
    timeout_s: float


class Receive(NamedTuple):
    """Effect: wait for more of the open stream, at most `timeout_s`. The event has `chunk`, or a failure,
    after which the stream is gone."""

    timeout_s: float


class Sleep(NamedTuple):
    """Effect: wait."""

    seconds: float


class Spawn(NamedTuple):
    """Effect: carry out another plan, from this effect of its own on, beside the one that says so."""

    plan: Generator[Send | Sleep, Event, Any]
    effect: Send | Sleep


class Event(NamedTuple):
    """What a driver hands back for an effect. A Send is answered by a reply or a failure."""

    now: float
    """Seconds on any clock that never goes back."""
    rng: float
    """Fresh random number in [0, 1)."""
    reply: Reply | None = None
    failure: Failure | None = None
    chunk: bytes | None = None
    """Some bytes of a stream; empty at its end."""

    @classmethod
    def of(cls, now: float, rng: float, outcome: Reply | Failure | bytes | None) -> Event:
        """None: of an effect without an outcome."""
        if isinstance(outcome, Reply):
            return cls(now, rng, outcome)
        if isinstance(outcome, Failure):
            return cls(now, rng, None, outcome)
        return cls(now, rng, chunk=outcome)
