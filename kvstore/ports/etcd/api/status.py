"""gRPC's status codes, and the status that etcd's clients expect for each of the store's errors."""

import logging
from typing import Final

from kvstore import errors
from kvstore.node.meta.old_site import SwitchedAway
from kvstore.node.replication.routing.unaware_reads import OnStandby

log = logging.getLogger("kvstore.ports.etcd.status")

OK: Final = 0
CANCELLED: Final = 1
UNKNOWN: Final = 2
INVALID_ARGUMENT: Final = 3
DEADLINE_EXCEEDED: Final = 4
NOT_FOUND: Final = 5
PERMISSION_DENIED: Final = 7
RESOURCE_EXHAUSTED: Final = 8
FAILED_PRECONDITION: Final = 9
OUT_OF_RANGE: Final = 11
UNIMPLEMENTED: Final = 12
INTERNAL: Final = 13
UNAVAILABLE: Final = 14
UNAUTHENTICATED: Final = 16
NAMES: Final = (
    "OK", "Canceled", "Unknown", "InvalidArgument", "DeadlineExceeded", "NotFound", "AlreadyExists",
    "PermissionDenied", "ResourceExhausted", "FailedPrecondition", "Aborted", "OutOfRange", "Unimplemented",
    "Internal", "Unavailable", "DataLoss", "Unauthenticated",
)  # fmt: skip
"""The name of each status code, as etcd's clients print it."""


class Status(Exception):
    """The failure of a call as the client sees it. `text` is sent unchanged."""

    def __init__(self, code: int, text: str) -> None:
        super().__init__(text)
        self.code = code
        self.text = text


_BY_ERROR: Final[dict[type, tuple[int, str | None]]] = {
    errors.NotApplied: (UNAVAILABLE, "no leader"),
    errors.OutcomeUnknown: (UNAVAILABLE, "request timed out"),
    errors.ReadTimeout: (UNAVAILABLE, "request timed out"),
    SwitchedAway: (UNAVAILABLE, None),
    OnStandby: (UNAVAILABLE, None),
    errors.Overloaded: (RESOURCE_EXHAUSTED, "too many requests"),
    errors.DiskFull: (RESOURCE_EXHAUSTED, "mvcc: database space exceeded"),
    errors.QuotaExceeded: (RESOURCE_EXHAUSTED, None),
    errors.Compacted: (OUT_OF_RANGE, "mvcc: required revision has been compacted"),
    errors.RevisionInFuture: (OUT_OF_RANGE, "mvcc: required revision is a future revision"),
    errors.LeaseNotFound: (NOT_FOUND, "requested lease not found"),
    errors.KeyNotFound: (INVALID_ARGUMENT, "key not found"),
    errors.Unauthenticated: (UNAUTHENTICATED, "invalid auth token"),
    errors.Denied: (PERMISSION_DENIED, "permission denied"),
    errors.InvalidArgument: (INVALID_ARGUMENT, None),
    errors.TooLarge: (INVALID_ARGUMENT, None),
    errors.HeadersTooLarge: (INVALID_ARGUMENT, None),
    errors.RequestTimeout: (DEADLINE_EXCEEDED, None),
    errors.NotFound: (NOT_FOUND, None),
    errors.Conflict: (FAILED_PRECONDITION, None),
    errors.ReadOnly: (FAILED_PRECONDITION, None),
    errors.AccessRefused: (FAILED_PRECONDITION, None),
    errors.OutOfRange: (OUT_OF_RANGE, None),
    errors.Unsupported: (UNIMPLEMENTED, None),
}
"""Maps each error to a status code and the text after `etcdserver: `, which clients compare exactly. None
stands for the error's own text. An error takes the row of its nearest base class."""


def status_of(error: BaseException | None, *, has_token: bool = True) -> Status:
    """Translate an error. One that the store does not define is a bug, and is logged."""
    if isinstance(error, Status):
        return error
    if isinstance(error, errors.Unauthenticated) and not has_token:
        return Status(INVALID_ARGUMENT, "etcdserver: user name is empty")
    for kind in type(error).__mro__:
        if kind in _BY_ERROR:
            code, text = _BY_ERROR[kind]
            return Status(code, f"etcdserver: {text or error}")
    log.error("a call of the etcd port failed", exc_info=error)
    return Status(INTERNAL, "etcdserver: the node failed to handle this request; see its log")


def request_too_large() -> Status:
    return Status(INVALID_ARGUMENT, "etcdserver: request is too large")


def over_limit(reason: str) -> Status:
    """Return the status of a call that a limit cut off. The code is UNAVAILABLE, as for a lost connection, so
    that clients know that a write may have happened, and resume their watches."""
    return Status(UNAVAILABLE, f"kvstore: {reason}")
