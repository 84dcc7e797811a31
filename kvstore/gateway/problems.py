"""The error responses that only the gateway gives. The shared errors are in `kvstore.errors`."""

from collections.abc import Mapping
from typing import Any

from kvstore.errors import Denied, KvError, NotFound, RateLimited, Unavailable


class NoRoute(NotFound):
    code, title = "no-route", "No route"


class InsufficientScope(Denied):
    """The token lacks a scope. The error's `scope` field lists all that the route needs (RFC 6750 3.1)."""


class Shed(Unavailable):
    code, title = "shed", "Too many requests at once"


class StoreUnavailable(Unavailable):
    code, title = "store-unavailable", "The store cannot be asked"


class LimitReached(RateLimited):
    """`headers` are added to the response, and include the time after which to retry."""

    def __init__(self, detail: str, headers: Mapping[str, str], **fields: Any) -> None:
        super().__init__(detail, **fields)
        self.headers = headers


class InProgress(KvError):
    code, http_status, title, retryable = "in-progress", 409, "The first request is still running", True


class NotReplayable(KvError):
    code, http_status, title = "not-replayable", 409, "The answer was not kept"


class Loop(KvError):
    code, http_status, title = "loop", 508, "The request came back to this gateway"


class CallerGone(KvError):
    """The caller disconnected. As in nginx, status 499 is meant for logs and metrics."""

    code, http_status, title = "caller-gone", 499, "The caller left"
