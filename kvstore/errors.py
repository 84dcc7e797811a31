"""The error hierarchy. Each API error has a stable `code` and an HTTP status.

    KvError
    ├── NotApplied              the request did not happen
    │   ├── InvalidArgument     400 invalid-argument      the caller's mistake, named in `detail`
    │   │   ├── ConfirmRequired 400 confirm-required
    │   │   ├── CostTooHigh     400 cost-too-high         the cost exceeds a rate limit's capacity
    │   │   └── RevisionInFuture 400 revision-in-future
    │   ├── Unauthenticated     401 unauthenticated
    │   ├── Denied              403 denied
    │   ├── KeyNotFound         404 key-not-found
    │   ├── NotFound            404 not-found             no such route, node, shard
    │   ├── LeaseNotFound       404 lease-not-found
    │   ├── LockLost            404 lock-lost             no such claim: released, or its time ran out
    │   ├── ItemLost            404 item-lost             the token no longer holds its item of a queue
    │   ├── MethodNotAllowed    405 method-not-allowed
    │   ├── RequestTimeout      408 request-timeout       the caller was too slow to send
    │   ├── TxnConflict         409 conflict              retryable: a transaction holds the key
    │   ├── Locked              409 locked
    │   ├── NotANumber          409 not-a-number
    │   ├── OutOfRange          409 out-of-range
    │   ├── NotUpgradable       409 not-upgradable        names the outdated or unreachable nodes
    │   ├── NodeRefused         409 node-refused          a node cannot be added or removed
    │   ├── AccessRefused       409 access-refused        this change to users or roles is not allowed
    │   ├── ReadOnly            409 read-only             a standby, or closed by a switchover
    │   ├── StandbyRefused      409 standby-refused       no mirror, or no promotion: see `reason`
    │   ├── Compacted           410 compacted
    │   ├── Conflict            412 precondition-failed   `current_revision`
    │   ├── TooLarge            413 too-large             names the limit and the size
    │   ├── UnsupportedMedia    415 unsupported-media-type
    │   ├── WrongRoute          421 wrong-route
    │   ├── IdempotencyMismatch 422 idempotency-mismatch
    │   ├── Overloaded          429 overloaded            retryable, `retry_after`
    │   ├── RateLimited         429 rate-limited          `violated-policies`, and when to retry
    │   ├── HeadersTooLarge     431 headers-too-large
    │   ├── Unsupported         501 unsupported           in the API, but not in this release
    │   ├── ShardSealed         503 shard-sealed          between nodes only: the shard has split
    │   ├── Unavailable         503 unavailable
    │   │   ├── NoLeader        503 no-leader             retryable, `retry_after`
    │   │   └── NotReady        503 not-ready
    │   ├── ReadTimeout         504 timeout               a read passed its deadline
    │   ├── QuotaExceeded       507 quota-exceeded        names the quota, its limit and its use
    │   └── DiskFull            507 disk-full
    ├── OutcomeUnknown          504 outcome-unknown       a write that may have happened
    └── Fatal                   stop the node: never an HTTP reply

A write that ends in any `NotApplied` certainly did not happen; after `OutcomeUnknown` it may have.
"""

from typing import Any, ClassVar


class KvError(Exception):
    """Base of all API errors. `fields` are details that are sent in the problem document."""

    code: ClassVar[str] = "internal"
    http_status: ClassVar[int] = 500
    title: ClassVar[str] = "Internal error"
    retryable: ClassVar[bool] = False

    def __init__(self, detail: str = "", **fields: Any) -> None:
        super().__init__(detail or self.title)
        self.detail = detail or self.title
        self.fields: dict[str, Any] = fields
        self.request_id: str | None = None


class NotApplied(KvError):
    """The request did not happen."""


class InvalidArgument(NotApplied):
    """The request is malformed. `detail` says what is wrong, and where."""

    code, http_status, title = "invalid-argument", 400, "Invalid argument"


class ConfirmRequired(InvalidArgument):
    code, title = "confirm-required", "Confirmation required"


class CostTooHigh(InvalidArgument):
    code, title = "cost-too-high", "Cost is above the limit"


class RevisionInFuture(InvalidArgument):
    code, title = "revision-in-future", "Revision is in the future"


class Unauthenticated(NotApplied):
    code, http_status, title = "unauthenticated", 401, "Unauthenticated"


class Denied(NotApplied):
    """The caller lacks a grant, which the field `grant` names."""

    code, http_status, title = "denied", 403, "Denied"


class NotFound(NotApplied):
    code, http_status, title = "not-found", 404, "Not found"


class KeyNotFound(NotFound):
    code, title = "key-not-found", "Key not found"


class LeaseNotFound(NotFound):
    """The lease has expired or was revoked, or never existed."""

    code, title = "lease-not-found", "Lease not found"


class LockLost(NotFound):
    """The caller does not (or no longer) hold a lock, a place in its queue, or a leadership."""

    code, title = "lock-lost", "Lock is not held"


class ItemLost(NotFound):
    """The caller no longer holds an item of a queue, which another worker may have by now."""

    code, title = "item-lost", "Item is not held"


class MethodNotAllowed(NotApplied):
    code, http_status, title = "method-not-allowed", 405, "Method not allowed"


class RequestTimeout(NotApplied):
    code, http_status, title = "request-timeout", 408, "Request was sent too slowly"


class TxnConflict(NotApplied):
    """Other transactions held the keys. Try again."""

    code, http_status, title, retryable = "conflict", 409, "A transaction holds the key", True


class Locked(NotApplied):
    """Another caller holds the lock, and the wait is over."""

    code, http_status, title = "locked", 409, "Lock is held"


class NotANumber(NotApplied):
    """The value of a counter is not a decimal integer."""

    code, http_status, title = "not-a-number", 409, "Value is not a number"


class OutOfRange(NotApplied):
    """The counter would leave its bounds, or 64 bits."""

    code, http_status, title = "out-of-range", 409, "Result is out of range"


class NotUpgradable(NotApplied):
    """Some nodes may not support the next feature level. Fields: `too_old` (release by node),
    `unreachable`."""

    code, http_status, title = "not-upgradable", 409, "Not all nodes can be upgraded"


class NodeRefused(NotApplied):
    """The cluster cannot add this node, or cannot do without it."""

    code, http_status, title = "node-refused", 409, "Not with this node"


class AccessRefused(NotApplied):
    """This change to users, roles or the authentication switch is not allowed."""

    code, http_status, title = "access-refused", 409, "Access can not be changed so"


class ReadOnly(NotApplied):
    """The cluster is a standby, which only its mirror writes, or a switchover has closed it to writes."""

    code, http_status, title = "read-only", 409, "Cluster is a standby"


class StandbyRefused(NotApplied):
    """The cluster cannot be fed by this mirror, or cannot be promoted. Field: `reason`."""

    code, http_status, title = "standby-refused", 409, "Not possible as a standby"


class Compacted(NotApplied):
    """The history at that revision or position is no longer kept."""

    code, http_status, title = "compacted", 410, "History is compacted"


class Conflict(NotApplied):
    """A precondition on the key's revision failed. Field `current_revision` (0: absent). When a lock is to be
    freed: no holder has the fence, which is in the field `fence`."""

    code, http_status, title = "precondition-failed", 412, "Precondition failed"


class TooLarge(NotApplied):
    """The request exceeds a limit. Fields: `limit`, `max`, `size`."""

    code, http_status, title = "too-large", 413, "Too large"


class UnsupportedMedia(NotApplied):
    code, http_status, title = "unsupported-media-type", 415, "Unsupported media type"


class WrongRoute(NotApplied):
    code, http_status, title, retryable = "wrong-route", 421, "Wrong route", True


class IdempotencyMismatch(NotApplied):
    code, http_status, title = "idempotency-mismatch", 422, "Same identity, other request"


class Overloaded(NotApplied):
    """A queue is full. Try again later."""

    code, http_status, title, retryable = "overloaded", 429, "Overloaded", True


class RateLimited(NotApplied):
    code, http_status, title = "rate-limited", 429, "Rate limit exceeded"


class HeadersTooLarge(NotApplied):
    code, http_status, title = "headers-too-large", 431, "Headers too large"


class Unsupported(NotApplied):
    code, http_status, title = "unsupported", 501, "Not supported by this version"


class Unavailable(NotApplied):
    """The request could not be served now. Try again later."""

    code, http_status, title, retryable = "unavailable", 503, "Unavailable", True


class NoLeader(Unavailable):
    """The shard has no leader: it is electing one, or has no quorum."""

    code, title = "no-leader", "Shard has no leader"


class NotReady(Unavailable):
    code, title = "not-ready", "Node is not ready"


class ShardSealed(NotApplied):
    """The shard has split, and the node must send the call to its children. Callers of the API never get this
    error."""

    code, http_status, title, retryable = "shard-sealed", 503, "Shard has split", True
    is_doubtful = False
    """Only the last copy of the call was refused: an earlier one may have been applied before the split."""


class ReadTimeout(NotApplied):
    """A read has passed its deadline."""

    code, http_status, title, retryable = "timeout", 504, "Read passed its deadline", True


class DiskFull(NotApplied):
    code, http_status, title = "disk-full", 507, "Disk is full"


class QuotaExceeded(NotApplied):
    """The write does not fit into a quota. Fields: `quota`, `limit` (max_bytes or max_keys), `max`, `used`,
    and the `size` that the write would add."""

    code, http_status, title = "quota-exceeded", 507, "Quota exceeded"


class OutcomeUnknown(KvError):
    """The write may have happened. Only a retry with the same identity can tell, and a read cannot."""

    code, http_status, title = "outcome-unknown", 504, "Outcome unknown"


class Fatal(Exception):
    """This node must stop, because continuing could lose or falsify data. The message is for the operator."""


class WalPoisoned(Fatal):
    """A write or sync of the log failed. The state on disk is unknown until a restart reads it."""


class DiskFailed(Fatal):
    """The process cannot use its files: a failed write or sync, missing permissions, exhausted resources, an
    unmounted disk. This does not imply damage; a later start may find everything intact."""


class Corrupt(Fatal):
    """Bytes on disk are damaged in a way that a torn write cannot explain."""


def is_store_at_fault(error: BaseException | None) -> bool:
    """Whether the same request can succeed once the store has recovered, so that a program should follow its
    rule for outages. Otherwise the error is the final answer to this request. A quota counts as final,
    because the request may never fit."""
    may_pass = isinstance(error, KvError) and (error.retryable or isinstance(error, OutcomeUnknown))
    return may_pass or is_unwritable(error)


def is_unwritable(error: BaseException | None) -> bool:
    """Whether the store answers, but refuses writes because it is full, a standby, or closed by a switchover.
    That lasts too long for a single call to wait it out, so these errors are not `retryable`."""
    return isinstance(error, DiskFull | ReadOnly)


def _leaves(base: type[KvError]) -> dict[str, type[KvError]]:
    found = {base.code: base} if "code" in base.__dict__ else {}
    for child in base.__subclasses__():
        found |= _leaves(child)
    return found


BY_CODE: dict[str, type[KvError]] = _leaves(KvError)
"""Error class of each wire code, for clients and for peers."""


def drop_frames(error: BaseException | None) -> None:
    """Drops the tracebacks of an error that has become an answer. They hold frames, which hold the request
    and often the error itself. That cycle would keep the request's body until the garbage collector runs."""
    while error is not None:
        earlier = error.__cause__ or error.__context__
        error.__traceback__ = error.__cause__ = error.__context__ = None
        error = earlier


def naming[E: KvError](error: E, key: bytes | None) -> E:
    """Name the key that was in the way of a request, in the error's text and in its field `key`."""
    if key is not None:
        error.detail += f": key {key.decode(errors='backslashreplace')!r:.200}"
        error.args, error.fields["key"] = (error.detail,), key
    return error


def out_of_range(value: int, by: int, low: int | None, high: int | None) -> OutOfRange:
    """The error of an incr that has failed at this value. It names the bound in the field `min` or `max`."""
    step = f"{value} {'-' if by < 0 else '+'} {abs(by)}"
    if low is not None and value + by < low:
        return OutOfRange(f"{step} is below the minimum {low}", value=value, min=low)
    if high is not None and value + by > high:
        return OutOfRange(f"{step} is above the maximum {high}", value=value, max=high)
    return OutOfRange(f"{step} does not fit into 64 bits", value=value)
