"""What programs ask of `/v1/limits/…`, as calls of the client. Pure."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, Final

from kvstore.client import codec
from kvstore.client.api_calls import ACCEPT_MSGPACK
from kvstore.client.batch import OnOutcome
from kvstore.client.codec import Garbled
from kvstore.client.exchange import Reply
from kvstore.client.plan import ApiCall, Kind, is_session_unknown
from kvstore.errors import KvError, OutcomeUnknown

Outcome = Mapping[str, Any] | KvError
"""The verdict of one check, or why there is none."""

_CHECKS: Final = codec.pack("checks").join((b"\x81", b"\xdd"))
"""A map of one field, up to the length of its list."""
_MSGPACK: Final = (("Content-Type", codec.MSGPACK), ACCEPT_MSGPACK)


def check(
    checks: Sequence[bytes], on_outcome: OnOutcome, attempt_s_max: float | None = None
) -> ApiCall[list[Outcome]]:
    """Charge each check apart. All attempts have one identity, so what was judged keeps its verdict."""

    def decode(reply: Reply) -> list[Outcome]:
        results = codec.document(reply).get("results")
        if not isinstance(results, list) or len(results) != len(checks):
            raise Garbled(f"expected {len(checks)} results")
        return [_outcome(each) for each in results]

    return ApiCall(
        Kind.WRITE,
        "POST",
        "/v1/limits/check",
        decode,
        body=_CHECKS + len(checks).to_bytes(4, "big") + b"".join(checks),
        headers=_MSGPACK,
        parts=_Checks(on_outcome),
        attempt_s_max=attempt_s_max,
    )


def peek(check: Mapping[str, Any]) -> ApiCall[Mapping[str, Any]]:
    """Judge a check without a charge."""
    return _request(Kind.READ, "peek", check)


def reset(name: str, subject: str) -> ApiCall[Mapping[str, Any]]:
    """Forget what a subject has spent of a limit that checks bring themselves."""
    return _request(Kind.REPEATABLE, "reset", {"name": name, "subject": subject})


def take(
    policy: str, caller: Mapping[str, Any], wanted: int, unused: int, at_ms: int
) -> ApiCall[Mapping[str, Any]]:
    """Charge one policy for up to `wanted` requests of this caller, to spend them unasked, and give back
    what is `unused` of those that were taken at `at_ms`."""
    body = {**caller, "policy": policy, "wanted": wanted, "unused": unused, "at_ms": at_ms}
    return _request(Kind.WRITE, "allowances", body)


def _request(kind: Kind, route: str, body: Mapping[str, Any]) -> ApiCall[Mapping[str, Any]]:
    return ApiCall(
        kind, "POST", f"/v1/limits/{route}", codec.document, body=codec.pack(body), headers=_MSGPACK
    )


def _outcome(found: Any) -> Outcome:
    if not isinstance(found, dict):
        raise Garbled(f"expected a verdict, got {type(found).__name__}")
    if isinstance(found.get("allowed"), bool):
        return found
    status = found.get("status")
    return codec.from_fields(found, status if isinstance(status, int) else 500, is_write=True)


class _Checks:
    """Which checks of one request are settled over its attempts (plan.Parts)."""

    def __init__(self, on_outcome: OnOutcome) -> None:
        self._on_outcome = on_outcome

    def merge(self, earlier: list[Outcome] | None, later: list[Outcome]) -> list[Outcome]:
        if earlier is not None:
            later = [new if _is_open(old) else old for old, new in zip(earlier, later, strict=True)]
        for number, outcome in enumerate(later):
            if not _is_open(outcome):
                self._on_outcome(number, outcome)
        return later

    def unsettled(self, result: list[Outcome]) -> KvError | None:
        return next((each for each in result if isinstance(each, KvError) and _is_open(each)), None)

    def is_refused(self, result: list[Outcome]) -> bool:
        return all(is_session_unknown(each) for each in result)

    def abandon(
        self, result: list[Outcome], *, is_unknown: bool, tried: list[tuple[str, str]]
    ) -> list[Outcome]:
        return result


def _is_open(outcome: Outcome) -> bool:
    """Another attempt may settle it."""
    return isinstance(outcome, KvError) and (outcome.retryable or isinstance(outcome, OutcomeUnknown))
