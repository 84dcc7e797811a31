"""Encodes the messages of a watch as lines of JSON, or as server-sent events."""

from typing import Any, Final, Literal, Required

import msgspec

from kvstore.base.encoding.api import problem_document
from kvstore.base.encoding.bodies import named_bytes
from kvstore.errors import KvError
from kvstore.node.watch import events
from kvstore.ports.http.items import Item, ItemFields
from kvstore.store.kv import ops

_KINDS: Final = ("put", "delete", "expire")
"""The names of the kinds of events, indexed by `events.Event.kind`."""

_encode = msgspec.json.Encoder().encode


class Event(ItemFields, total=False):
    type: Required[Literal["start", "put", "delete", "expire", "progress", "compacted", "end", "error"]]
    value: str
    revision: int
    prev: Item | None
    shard: int
    compacted: int
    pos: str


class Style:
    """Implements `events.Encoding`."""

    def __init__(self, is_sse: bool, wants_prev: bool) -> None:
        self.is_sse = is_sse
        self.wants_prev = wants_prev

    def change(self, event: events.Event, position: str) -> bytes:
        # Cache the JSON without the position, so that watches at different positions can share it.
        body = event.encoded.get(self.wants_prev)
        if body is None:
            body = event.encoded[self.wants_prev] = _encode(self._fields(event))[:-1]
        return self._framed(_KINDS[event.kind], body, position)

    def notice(self, kind: str, position: str, **fields: Any) -> bytes:
        return self._framed(kind, _encode({"type": kind, **fields})[:-1], position)

    def error(self, error: KvError, position: str) -> bytes:
        problem = problem_document(error)
        del problem["type"]
        return self.notice("error", position, **problem)

    def _fields(self, event: events.Event) -> dict[str, Any]:
        fields = named_bytes("key", event.key, {"type": _KINDS[event.kind]})
        fields |= {"revision": event.revision} if event.item is None else _item_fields(event.item)
        if self.wants_prev:
            fields["prev"] = None if event.prev is None else _item_fields(event.prev)
        fields["shard"] = event.shard
        return fields

    def _framed(self, kind: str, body: bytes, position: str) -> bytes:
        """Add the position to `body` and frame it. `body` is a JSON object without its closing brace."""
        at = position.encode()
        if self.is_sse:
            return b'id: %b\nevent: %b\ndata: %b,"pos":"%b"}\n\n' % (at, kind.encode(), body, at)
        return b'%b,"pos":"%b"}\n' % (body, at)


def _item_fields(item: ops.Item) -> dict[str, Any]:
    fields = named_bytes("value", item.value or b"", {})
    fields |= {"revision": item.revision, "create_revision": item.create_revision, "version": item.version}
    if item.lease is not None:
        fields["lease"] = item.lease.decode()
    if item.content_type is not None:
        fields["content_type"] = item.content_type
    return fields


STYLES: Final = {(is_sse, prev): Style(is_sse, prev) for is_sse in (False, True) for prev in (False, True)}
"""The one `Style` for each (is_sse, wants_prev). Watches with the same style share their encoded lines."""
