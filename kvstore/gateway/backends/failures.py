"""How a request can end at a backend without an answer."""

from __future__ import annotations

from kvstore.errors import KvError


class BackendFailure(KvError):
    """`is_sent` tells whether the backend may have got any of the request. `detail` is for the log only: it
    may hold the backend's private address."""

    code, http_status, title = "bad-backend", 502, "The backend gave no valid answer"

    def __init__(self, detail: str, *, is_sent: bool) -> None:
        super().__init__(detail)
        self.is_sent = is_sent


class BackendTimeout(BackendFailure):
    code, http_status, title = "backend-timeout", 504, "The backend did not answer in time"
