"""Decodes a page of a scan with msgspec, which builds its items several times as fast as Python code."""

from typing import ClassVar

import msgspec

from kvstore.client.item import Item


class _Listed(msgspec.Struct, kw_only=True, gc=False):
    """An item as the API lists it, with the attributes of an `Item`."""

    key: bytes
    value: bytes = b""
    value_b64: None = None
    """Only JSON has it, so a page with it is left to the general decoder."""
    revision: int
    create_revision: int = 0
    version: int = 0
    lease: str | None = None
    content_type: str | None = None
    ttl_ms: int | None = None
    staleness_s: ClassVar[None] = None

    @property
    def ttl_s(self) -> float | None:
        return None if self.ttl_ms is None else self.ttl_ms / 1000


class _Page(msgspec.Struct):
    items: list[_Listed]
    next: str | None = None
    pos: str | None = None


_decode = msgspec.msgpack.Decoder(_Page).decode


def page_of(body: bytes) -> tuple[list[Item], str | None, str | None] | None:
    """Return the items, the cursor and the position, or None if `body` is not such a page in MessagePack."""
    try:
        page = _decode(body)
    except msgspec.DecodeError, UnicodeDecodeError, RecursionError:
        return None
    return msgspec.convert(page.items, list[Item], from_attributes=True), page.next, page.pos
