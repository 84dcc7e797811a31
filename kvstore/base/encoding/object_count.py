"""Refuses a body with too many lists and objects before it is decoded. An empty list or object takes only a
byte or two in the body, but is slow to build."""

from __future__ import annotations

from contextlib import suppress
from typing import Any

import msgpack

from kvstore.base.encoding.api import HeaderLookup
from kvstore.base.encoding.bodies import is_msgpack
from kvstore.errors import TooLarge


def check_objects(headers: HeaderLookup, body: bytes, count_max: int) -> None:
    """Raise TooLarge if the body has more than `count_max` lists and objects."""
    if len(body) <= count_max:
        return
    has_more = _has_more_packed if is_msgpack(headers) else _has_more_json
    if has_more(body, count_max):
        raise TooLarge(
            f"the body has more than {count_max} lists and objects, which is body_objects_max",
            limit="body_objects_max",
            max=count_max,
        )


def _has_more_json(body: bytes, count_max: int) -> bool:
    if body.count(b"[") + body.count(b"{") <= count_max:
        return False
    outside_of_text = b"".join(body.replace(b"\\\\", b"").replace(b'\\"', b"").split(b'"')[::2])
    return outside_of_text.count(b"[") + outside_of_text.count(b"{") > count_max


def _has_more_packed(body: bytes, count_max: int) -> bool:
    count = 0

    def counted(*value: Any) -> None:
        nonlocal count
        count += 1
        if count > count_max:
            raise ValueError

    # A malformed body is reported later, by the decoder.
    with suppress(ValueError, TypeError):
        msgpack.unpackb(
            body, raw=True, strict_map_key=False, list_hook=counted, object_hook=counted, ext_hook=counted
        )
    return count > count_max
