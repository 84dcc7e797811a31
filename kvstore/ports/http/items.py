"""Stored items as they go out in containers."""

from __future__ import annotations

import logging
from typing import Any

from kvstore.errors import KvError, OutcomeUnknown
from kvstore.wire import api
from kvstore.wire.bodies import named_bytes

log = logging.getLogger(__name__)


def item_fields(item: list[Any], is_msgpack: bool, key: bytes | None = None) -> dict[str, Any]:
    """A scan item, a batch get's result, or the `prev` of a write. `item` is the store's list.

    In JSON, keys and values that are not UTF-8 appear as base64 under `key_b64` and `value_b64`. A scan
    of keys only has None for the value, which is then left out.
    """
    value, revision, create_revision, version, content_type, lease, _deadline = item
    fields: dict[str, Any] = {}
    if is_msgpack:
        if key is not None:
            fields["key"] = key
        if value is not None:
            fields["value"] = value
    else:
        if key is not None:
            named_bytes("key", key, fields)
        if value is not None:
            named_bytes("value", value, fields)
    fields["revision"] = revision
    fields["create_revision"] = create_revision
    fields["version"] = version
    fields["lease"] = None if lease is None else lease.decode()
    if content_type is not None:
        fields["content_type"] = content_type
    return fields


def ttl_ms(deadline_ms: int | None, clock_ms: int) -> int | None:
    """For how long a key has yet to live, by its shard's clock; None: for ever."""
    return None if deadline_ms is None else max(0, deadline_ms - clock_ms)


def put_fields(result: list[Any], is_msgpack: bool) -> dict[str, Any]:
    """The answer to a put, from its OK result."""
    fields = {"revision": result[1], "version": result[2], "created": result[3]}
    if result[4] is not None:
        fields["prev"] = item_fields(result[4], is_msgpack)
    return fields


def delete_fields(result: list[Any], is_msgpack: bool) -> dict[str, Any]:
    """The answer to a delete, from its OK result."""
    fields = {"deleted": result[2], "revision": result[1]}
    if result[3] is not None:
        fields["prev"] = item_fields(result[3], is_msgpack)
    return fields


def value_bytes(result: Any) -> int:
    """The size of the item that ends an op's result: what a get has found, or the `prev` of a write."""
    item = result[-1] if type(result) is list else None
    return len(item[0] or b"") if type(item) is list else 0


def failure_fields(error: BaseException) -> dict[str, Any]:
    """The result of an operation of a batch that failed: a problem without what repeats in each."""
    if not isinstance(error, KvError):
        log.error("an operation of a batch failed", exc_info=error)
        error = OutcomeUnknown("the node failed to handle this operation; its log says more")
    document = api.problem_document(error)
    del document["type"], document["title"]
    return document
