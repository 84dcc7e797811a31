"""Bodies of the requests about rate limits."""

from __future__ import annotations

from contextlib import suppress
from typing import Any, Final

import msgpack
import msgspec

from kvstore.errors import InvalidArgument, TooLarge
from kvstore.wire.api import HeaderLookup
from kvstore.wire.bodies import decoded, is_msgpack

STORAGE_NAME: Final = "limits"
"""The name of the limits that the storage for the `limits` package brings. A check with only such limits and
no caller describes no request, so no policy counts it, not even one `by: all`."""


class CallerBody(msgspec.Struct, forbid_unknown_fields=True, kw_only=True):
    """Who asks: what is known of it."""

    user: str | int | None = None
    key: str | None = None
    ip: str | None = None
    endpoint: str | None = None
    tier: str | None = None


class CheckBody(CallerBody, forbid_unknown_fields=True, kw_only=True):
    cost: int = 1
    limits: list[Any] = []
    """Limits that the check brings itself."""


class ChecksBody(CheckBody, forbid_unknown_fields=True, kw_only=True):
    """One check, or many."""

    checks: list[CheckBody] | None = None


class PeekBody(CheckBody, forbid_unknown_fields=True, kw_only=True):
    """As a check, or one subject of one policy."""

    policy: str | None = None
    subject: Any = None


class ResetBody(msgspec.Struct, forbid_unknown_fields=True, kw_only=True):
    policy: str | None = None
    name: str | None = None
    """Of a limit that checks bring themselves."""
    subject: Any


class AllowanceBody(CallerBody, forbid_unknown_fields=True, kw_only=True):
    policy: str
    wanted: int = 0
    unused: int = 0
    """How many of an earlier allowance are given back."""
    at_ms: int = 0
    """What the answer to that one said."""


_CHECK: Final = 'an object with "user", "key", "ip", "endpoint", "tier", "cost" or "limits"'
_checks: Final = (msgspec.json.Decoder(ChecksBody), msgspec.msgpack.Decoder(ChecksBody))
_peek: Final = (msgspec.json.Decoder(PeekBody), msgspec.msgpack.Decoder(PeekBody))
_reset: Final = (msgspec.json.Decoder(ResetBody), msgspec.msgpack.Decoder(ResetBody))
_allowance: Final = (msgspec.json.Decoder(AllowanceBody), msgspec.msgpack.Decoder(AllowanceBody))
_any: Final = (msgspec.json.Decoder(), msgspec.msgpack.Decoder())


def checks_body(headers: HeaderLookup, body: bytes) -> ChecksBody:
    parsed: ChecksBody = decoded(
        _checks[is_msgpack(headers)], body, f'{_CHECK}, or with "checks", a list of such'
    )
    if parsed.checks is not None and msgspec.structs.replace(parsed, checks=None) != ChecksBody():
        raise InvalidArgument("the fields of a check belong into the list $.checks, or stand without one")
    return parsed


def peek_body(headers: HeaderLookup, body: bytes) -> PeekBody:
    parsed: PeekBody = decoded(_peek[is_msgpack(headers)], body, f'{_CHECK}, or with "policy" and "subject"')
    if (parsed.policy is None) != (parsed.subject is None):
        raise InvalidArgument("$.policy and $.subject go together: whose counter of which policy")
    return parsed


def reset_body(headers: HeaderLookup, body: bytes) -> ResetBody:
    parsed: ResetBody = decoded(_reset[is_msgpack(headers)], body, 'an object with "policy" and "subject"')
    if (parsed.policy is None) == (parsed.name is None):
        raise InvalidArgument("give $.policy, or $.name for a limit that checks bring themselves")
    return parsed


def allowance_body(headers: HeaderLookup, body: bytes) -> AllowanceBody:
    expected = 'an object with "policy", "wanted" and the fields of a caller'
    parsed: AllowanceBody = decoded(_allowance[is_msgpack(headers)], body, expected)
    return parsed


def document_body(headers: HeaderLookup, body: bytes) -> Any:
    """A document whose fields are checked elsewhere."""
    return decoded(_any[is_msgpack(headers)], body, "an object")


def check_objects(headers: HeaderLookup, body: bytes, count_max: int) -> None:
    """Refuse a body with too many lists and objects before it is decoded. Each may take a single byte, and is
    slow to build. Raises: TooLarge."""
    has_more = _has_more_packed if is_msgpack(headers) else _has_more_json
    if len(body) > count_max and has_more(body, count_max):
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

    # If the body is malformed, its decoder says why.
    with suppress(ValueError, TypeError):
        msgpack.unpackb(
            body, raw=True, strict_map_key=False, list_hook=counted, object_hook=counted, ext_hook=counted
        )
    return count > count_max
