"""The errors of a request that got no valid response from its backend."""

from kvstore.errors import KvError


class BackendFailure(KvError):
    """`is_sent` is True if the backend may have received part of the request. `detail` is only for the log,
    because it may contain the backend's private address."""

    code, http_status, title = "bad-backend", 502, "The backend gave no valid answer"

    def __init__(self, detail: str, *, is_sent: bool) -> None:
        super().__init__(detail)
        self.is_sent = is_sent


class BackendTimeout(BackendFailure):
    code, http_status, title = "backend-timeout", 504, "The backend did not answer in time"


class OwnShortage(BackendFailure):
    """The gateway lacked a file, a thread or memory to connect, which says nothing about the backend."""

    code, http_status, title, retryable = "shed", 503, "Too many requests at once", True

    def __init__(self, detail: str) -> None:
        super().__init__(detail, is_sent=False)
        self.fields["retry_after"] = 1
