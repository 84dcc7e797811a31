"""Builds put, get, delete and incr operations on one key, for use in batches and transactions, and
`enqueue` and `ack` for transactions.

Each function takes the arguments of the client's method of the same name, but sends nothing:

    kv.commit([when("stock").value.ne("0")], then=[op.incr("stock", -1), op.put("order/7", "ann")])
"""

from __future__ import annotations  # noqa: TID253 - signatures name types that are not imported

import json
from functools import cache
from typing import TYPE_CHECKING, Any

from kvstore.client import arguments
from kvstore.client.arguments import INT64_MAX, INT64_MIN
from kvstore.client.transport import codec
from kvstore.client.transport.codec import Garbled
from kvstore.client.transport.order import Written
from kvstore.client.transport.plan import ApiCall, Kind
from kvstore.errors import InvalidArgument, KvError, OutcomeUnknown, RevisionInFuture

if TYPE_CHECKING:
    from kvstore.client.arguments import Duration
    from kvstore.client.base.job import BaseJob
    from kvstore.client.base.queue import BaseQueue
    from kvstore.client.item import Item
    from kvstore.client.results import DeleteResult, IncrResult, PutResult
    from kvstore.client.transport.exchange import Reply


VALUES_NOT_KEPT = "values-not-kept"
"""The `reason` of an OutcomeUnknown that no retry can resolve."""
_OP_OVERHEAD_BYTES = 32


@arguments.not_a_plain_value("result()")
class Pending[T]:
    """The result of one operation in a batch, available after the batch's block has ended."""

    __slots__ = ("_outcome",)

    def __init__(self) -> None:
        self._outcome: tuple[T] | KvError | None = None

    @property
    def is_done(self) -> bool:
        """Whether the operation has its result or its error."""
        return self._outcome is not None

    @property
    def error(self) -> KvError | None:
        """Why this operation failed, or None."""
        return self._outcome if isinstance(self._outcome, KvError) else None

    def result(self) -> T:
        """Return the operation's own result, or raise its own error.

        Raises:
            RuntimeError: the batch block has not ended, or ended by an exception before it was sent.
        """
        if self._outcome is None:
            raise RuntimeError("the batch has not been sent: leave its `with` block first")
        if isinstance(self._outcome, KvError):
            raise self._outcome
        return self._outcome[0]

    def __bool__(self) -> bool:
        # No error if the operation's result is true as well. `if pending:` then does the right thing even
        # if the user meant `if pending.result():`.
        if isinstance(self._outcome, tuple) and self._outcome[0]:
            return True
        arguments.no_truth("a Pending", "ask its result() after the block")

    def resolve(self, value: T) -> None:
        self._outcome = (value,)

    def fail(self, error: KvError) -> None:
        self._outcome = error


class Operation[T]:
    """One operation on one key: its encoded fields, and the decoder of its result."""

    __slots__ = ("bytes_count", "fields", "is_write", "key", "name", "pending")

    path = "/v1/batch"
    """The route that accepts a batch of such operations."""
    batch_headers: tuple[tuple[str, str], ...] = ()
    uses_leader_epoch = False
    """True for operations on in-memory caches, whose retries are valid only while the shard's leader stays
    the same. See `ApiCall.uses_leader_epoch`."""

    def __init__(self, name: str, key: str | bytes, fields: dict[str, Any]) -> None:
        self.name = name
        self.is_write = name != "get"
        self.key = key = codec.key_bytes(key)
        self.fields: dict[str, Any] = {"op": name, "key": key, **fields}
        self.bytes_count = len(key) + len(fields.get("value", b"")) + _OP_OVERHEAD_BYTES
        self.pending: Pending[Any] = Pending()

    def __bool__(self) -> bool:
        arguments.no_truth("an operation", "it does nothing until commit() or a batch sends it")

    @property
    def written(self) -> Written:
        return Written((self.key,) if self.is_write and not self.uses_leader_epoch else ())

    def as_call(self) -> ApiCall[T]:
        """Return the HTTP request that sends this operation on its own. It is not built in advance, because a
        busy client sends most operations in batches and never needs it."""
        fields, path = self.fields, codec.key_path(self.key)
        if not self.is_write:
            target = codec.query(path, revision=fields["revision"]) if "revision" in fields else path
            return ApiCall(Kind.READ, "GET", target, self.decode, key=self.key, absent=codec.KEY_ABSENT)
        if self.name == "incr":
            method, target = "POST", codec.query(path, op="incr")
            body = json.dumps({name: fields.get(name) for name in ("by", "min", "max", "ttl")}).encode()
        else:
            method, body, prev = self.name.upper(), fields.get("value", b""), 1 if "prev" in fields else None
            target = codec.query(path, ttl=fields.get("ttl"), lease=fields.get("lease"), prev=prev)
        return ApiCall(Kind.WRITE, method, target, self.decode, body, self._headers(), key=self.key)

    def _headers(self) -> tuple[tuple[str, str], ...]:
        fields, headers = self.fields, []
        if self.name == "incr":
            headers.append(("Content-Type", "application/json"))
        if "if_absent" in fields:
            headers.append(("If-None-Match", "*"))
        if "if_revision" in fields:
            headers.append(("If-Match", f'"{fields["if_revision"]}"'))
        if "prev" in fields:
            headers.append(("Accept", codec.MSGPACK))
        if "content_type" in fields:
            headers.append(("Content-Type", fields["content_type"]))
        return tuple(headers)

    def decode(self, reply: Reply) -> Any:
        """Decode the response to the request that `as_call` built."""
        if not self.is_write:
            return None if reply.status == 404 else codec.item_from_headers(self.key, reply)
        replayed = reply.headers.get("idempotency-replayed") == "true"
        return self.result(codec.document(reply), replayed=replayed)

    def outcome(self, fields: Any, *, replayed: bool = False) -> Any:
        """Decode this operation's entry in a list of results: its result, or its KvError. Raises Garbled."""
        if not isinstance(fields, dict):
            raise Garbled("a result that is not an object")
        status = codec.integer(fields, "status")
        if status < 400:
            try:
                return self.result(fields, replayed=replayed)
            except OutcomeUnknown as error:
                return error
        if status == 404 and not self.is_write:
            return self._missed(fields)
        return codec.from_fields(fields, status, is_write=self.is_write)

    def _missed(self, fields: dict[str, Any]) -> Any:
        """Return the result of a read that found nothing."""
        return None

    def result(self, fields: dict[str, Any], *, replayed: bool = False) -> Any:
        if not self.is_write:
            return codec.item(_with_value(fields), self.key, content_type=codec.OCTETS)
        if self.name == "incr":
            value = codec.integer(fields, "value")
            return _results().IncrResult(value, codec.integer(fields, "revision"), replayed)
        before = fields.get("prev")
        prev = codec.item(_with_value(before), self.key) if isinstance(before, dict) else None
        if self.name == "put":
            revision, version = codec.integer(fields, "revision"), codec.integer(fields, "version")
            return _results().PutResult(revision, version, bool(fields.get("created")), prev, replayed)
        found = fields.get("revision")
        deleted = codec.integer(fields, "deleted")
        return _results().DeleteResult(deleted, found if isinstance(found, int) else None, prev, replayed)


class QueueOperation(Operation[int]):
    """A put into a work queue, or an acknowledgement. Its `key` serves only to route it to the queue's
    shard."""

    __slots__ = ("is_relative", "job")

    def __init__(
        self,
        name: str,
        queue: bytes,
        fields: dict[str, Any],
        *,
        is_relative: bool = False,
        job: BaseJob[Any] | None = None,
    ) -> None:
        from kvstore.reserved import queue_tag

        text = queue.decode(errors="surrogateescape")
        if not text or not text.isprintable():
            raise InvalidArgument(f"the name of a queue must be printable text in UTF-8, got {text!a}")
        super().__init__(name, queue_tag(queue), fields)
        self.fields = {**fields, "op": name, "queue": text}
        self.is_relative = is_relative
        """Whether a namespace must add its prefix to the queue's name. The name from a `Queue` or a `Job` has
        its prefix already."""
        self.job = job

    def result(self, fields: dict[str, Any], *, replayed: bool = False) -> int:
        item_id = codec.integer(fields, "id")
        if self.job is not None:
            self.job._on_committed()
        return item_id


def put(
    key: str | bytes,
    value: str | bytes,
    *,
    ttl: Duration | None = None,
    lease: str | None = None,
    if_revision: int | None = None,
    if_absent: bool = False,
    prev: bool = False,
    content_type: str | None = None,
) -> Operation[PutResult]:
    """Return an operation like `Client.put`, which is not sent yet."""
    fields: dict[str, Any] = {"value": arguments.octets(value, "a value")}
    if ttl is not None:
        fields["ttl"] = codec.milliseconds(arguments.seconds(ttl, "ttl"))
    if lease is not None:
        fields["lease"] = arguments.encodable_text(lease, "lease, the id of one,")
    if if_revision is not None:
        if if_absent:
            raise InvalidArgument("give either if_revision or if_absent")
        fields["if_revision"] = arguments.integer(if_revision, "if_revision")
    if if_absent:
        fields["if_absent"] = True
    if prev:
        fields["prev"] = True
    if content_type is not None:
        fields["content_type"] = arguments.header_text(content_type, "content_type")
    return Operation("put", key, fields)


def get(key: str | bytes, *, revision: int | None = None) -> Operation[Item | None]:
    """Return an operation like `Client.get`, which is not sent yet."""
    if revision is None:
        return Operation("get", key, {})
    number = arguments.integer(revision, "revision", INT64_MIN)
    if number < 0:
        raise RevisionInFuture("revision must be a number from 0 up")
    return Operation("get", key, {"revision": number})


def delete(
    key: str | bytes, *, if_revision: int | None = None, prev: bool = False
) -> Operation[DeleteResult]:
    """Return an operation like `Client.delete`, which is not sent yet."""
    fields: dict[str, Any] = {}
    if if_revision is not None:
        fields["if_revision"] = arguments.integer(if_revision, "if_revision")
    if prev:
        fields["prev"] = True
    return Operation("delete", key, fields)


def incr(
    key: str | bytes,
    by: int = 1,
    *,
    min: int | None = None,
    max: int | None = None,
    ttl: Duration | None = None,
) -> Operation[IncrResult]:
    """Return an operation like `Client.incr`, which is not sent yet."""
    fields: dict[str, Any] = {
        name: arguments.integer(number, name, INT64_MIN, INT64_MAX)
        for name, number in (("by", by), ("min", min), ("max", max))
        if number is not None or name == "by"
    }
    if min is not None and max is not None and min > max:
        raise InvalidArgument("min is above max")
    if ttl is not None:
        fields["ttl"] = codec.milliseconds(arguments.seconds(ttl, "ttl"))
    return Operation("incr", key, fields)


def enqueue(queue: BaseQueue[Any] | str, value: str | bytes, *, delay: Duration = 0) -> Operation[int]:
    """Return an operation like `Queue.put`, for `commit`. `queue` is a queue of the same cluster, or its
    name. The result is the item's id."""
    fields: dict[str, Any] = {"value": arguments.octets(value, "a value")}
    if delay_s := arguments.seconds(delay, "delay", may_be_zero=True):
        fields["delay"] = codec.milliseconds(delay_s)
    if hasattr(queue, "_calls"):
        return QueueOperation("enqueue", queue._calls.name, fields)
    return QueueOperation("enqueue", arguments.octets(queue, "the name of a queue"), fields, is_relative=True)


def ack(job: BaseJob[Any]) -> Operation[int]:
    """Return an operation like `Job.ack`, for `commit`, which raises ItemLost and changes nothing if the job
    is no longer held. The result is the item's id."""
    if not hasattr(job, "_on_committed"):
        raise TypeError(f"expected a job that was taken from a queue, not {type(job).__name__}")
    return QueueOperation("ack", job._queue._calls.name, {"token": job._token}, job=job)


def check(operation: Any) -> None:
    """Raise TypeError unless `operation` was created by a function of this module."""
    if not isinstance(operation, Operation):
        raise TypeError(f"expected what op.put(…) and its like make, not {type(operation).__name__}")


def _with_value(item: dict[str, Any]) -> dict[str, Any]:
    """A shard keeps a large result for retries without its values, which must not be taken for empty."""
    if "value" not in item and "value_b64" not in item:
        raise OutcomeUnknown(
            "the request was carried out, but its answer was lost, and the values that it read were too "
            "large to be kept for a retry",
            reason=VALUES_NOT_KEPT,
        )
    return item


@cache
def _results() -> Any:
    """Return the module `results`, imported on first use so that programs that only read start faster.
    Cached, because running an import statement for each write would cost as much as building its result."""
    from kvstore.client import results

    return results
