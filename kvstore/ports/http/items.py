"""Items and the results of writes, as they appear in JSON and MessagePack answers."""

import logging
from collections.abc import Mapping
from typing import Any, Required, TypedDict

from kvstore.base.encoding import api
from kvstore.base.encoding.bodies import named_bytes
from kvstore.errors import KvError, OutcomeUnknown, drop_frames
from kvstore.service.keys.key_ops import Outcome
from kvstore.store.kv import ops
from kvstore.store.kv.queries import Row
from kvstore.store.results import RevisionResult

log = logging.getLogger(__name__)


class ItemFields(TypedDict, total=False):
    key: str
    key_b64: str
    value_b64: str
    create_revision: int
    version: int
    lease: str | None
    content_type: str
    ttl_ms: int | None


class Item(ItemFields, total=False):
    """One version of a key. In JSON, a key or value that is not UTF-8 is base64 in `key_b64` or
    `value_b64`."""

    value: str
    revision: Required[int]


class Written(TypedDict, total=False):
    revision: Required[int]
    version: Required[int]
    created: Required[bool]
    prev: Item


class Deleted(TypedDict, total=False):
    deleted: Required[int]
    revision: Required[int]
    prev: Item


class Deletion(TypedDict):
    revision: int | None


class Incremented(TypedDict):
    value: int
    revision: int


class Touched(TypedDict):
    revision: int


class OpResult(ItemFields, total=False):
    """The result of one operation: `status`, and the fields that the single request would have returned."""

    status: Required[int]
    value: str | int
    size: int
    revision: int
    created: bool
    deleted: int
    id: int
    prev: Item
    code: str
    detail: str
    retryable: bool
    current_revision: int


def item_fields(item: ops.Item | Row, is_msgpack: bool, key: bytes | None = None, into: Any = None) -> Item:
    fields: Any = into or {}
    if key is not None:
        named_bytes("key", key, fields, is_msgpack)
    if item.value is not None:
        named_bytes("value", item.value, fields, is_msgpack)
    found: Item = fields
    found["revision"] = item.revision
    found["create_revision"] = item.create_revision
    found["version"] = item.version
    found["lease"] = None if item.lease is None else item.lease.decode()
    if item.content_type is not None:
        found["content_type"] = item.content_type
    return found


def write_fields(result: RevisionResult, is_msgpack: bool) -> Mapping[str, object]:
    fields: Written | Deleted
    if isinstance(result, ops.PutResult):
        fields = Written(revision=result.revision, version=result.version, created=result.created)
    elif isinstance(result, ops.DeleteResult):
        fields = Deleted(deleted=result.deleted, revision=result.revision)
    else:
        # Show any other result, such as that of incr, with all its fields after the two common ones.
        own: dict[str, Any] = {}
        for name in result.__struct_fields__[2:]:
            content = getattr(result, name)
            own |= named_bytes(name, content, {}, is_msgpack) if type(content) is bytes else {name: content}
        return own | {"revision": result.revision}
    if result.prev is not None:
        fields["prev"] = item_fields(ops.Item(*result.prev), is_msgpack)
    return fields


def outcome_fields(key: bytes, outcome: Outcome, is_msgpack: bool) -> dict[str, Any]:
    """Return the `OpResult` of one operation in a batch or a transaction."""
    if outcome is None:
        return {"status": 404}
    if isinstance(outcome, ops.Item):
        return {"status": 200, **item_fields(outcome, is_msgpack, key)}
    if isinstance(outcome, BaseException):
        return failure_fields(outcome)
    return {"status": 201 if getattr(outcome, "created", False) else 200, **write_fields(outcome, is_msgpack)}


def failure_fields(error: BaseException) -> dict[str, Any]:
    """Return the problem document of one failed operation among many, without `type` and `title`."""
    if not isinstance(error, KvError):
        log.error("an operation of a batch failed", exc_info=error)
        error = OutcomeUnknown("the node failed to handle this operation; see its log")
    drop_frames(error)
    document = api.problem_document(error)
    del document["type"], document["title"]
    return document
