"""Builds the client calls for the routes under `/v1/limits/`. It does not send them."""

from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final

from kvstore.client.api_calls import ACCEPT_MSGPACK
from kvstore.client.batch import OnOutcome, is_unsettled
from kvstore.client.transport import codec
from kvstore.client.transport.codec import Garbled
from kvstore.client.transport.exchange import Reply
from kvstore.client.transport.plan import ApiCall, Kind, is_session_unknown
from kvstore.errors import KvError

type Outcome = Mapping[str, Any] | KvError
"""The verdict of one check, or its error."""
type OnLeaderless = Callable[[Mapping[int, float]], set[int]]
"""Gets the shards that an answer names as leaderless, each with the seconds for which it has been so. Returns
those whose checks are not worth a retry."""

_CHECKS: Final = codec.pack("checks").join((b"\x81", b"\xdd"))
"""The MessagePack prefix of `{"checks": [...]}`, which is followed by the 4-byte length of the list."""
_MSGPACK: Final = (("Content-Type", codec.MSGPACK), ACCEPT_MSGPACK)
_PARTIAL: Final = (*_MSGPACK, ("KV-Partial", "1"))
"""Asks the node to go on without a shard that has no leader."""


def check(
    checks: Sequence[bytes],
    on_outcome: OnOutcome,
    attempt_s_max: float | None = None,
    on_leaderless: OnLeaderless | None = None,
) -> ApiCall[list[Outcome]]:
    """Build a call that charges each of the encoded checks independently. All attempts have the same sequence
    number, so a retry does not charge a check twice.

    With `on_leaderless`, the node does not wait for shards without a leader."""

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
        headers=_PARTIAL if on_leaderless else _MSGPACK,
        parts=_Checks(on_outcome, on_leaderless or (lambda shards: set())),
        attempt_s_max=attempt_s_max,
    )


def peek(check: Mapping[str, Any]) -> ApiCall[Mapping[str, Any]]:
    """Evaluate a check without charging it."""
    return _request(Kind.READ, "peek", check)


def reset(name: str, subject: str) -> ApiCall[Mapping[str, Any]]:
    """Reset a subject's counter for a limit that callers pass with their checks (not a stored policy)."""
    return _request(Kind.REPEATABLE, "reset", {"name": name, "subject": subject})


def take(
    policy: str, caller: Mapping[str, Any], wanted: int, unused: int, at_ms: int
) -> ApiCall[Mapping[str, Any]]:
    """Request an allowance: charge one policy for up to `wanted` requests of this caller in advance. Also
    refund the `unused` part of the allowance that was charged at `at_ms`."""
    body = {**caller, "policy": policy, "wanted": wanted, "unused": unused, "at_ms": at_ms}
    return _request(Kind.WRITE, "allowances", body)._replace(headers=_PARTIAL)


def leaderless_shard(outcome: Outcome) -> int | None:
    """Return the shard for whose leader a check has failed, if the node says that other shards have one."""
    shard = outcome.fields.get("leaderless_shard") if isinstance(outcome, KvError) else None
    return shard if isinstance(shard, int) else None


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
    """Tracks which checks of a request are settled across its attempts. Implements `plan.Parts`."""

    def __init__(self, on_outcome: OnOutcome, on_leaderless: OnLeaderless) -> None:
        self._on_outcome = on_outcome
        self._on_leaderless = on_leaderless
        self._lost = set[int]()

    def merge(self, earlier: list[Outcome] | None, later: list[Outcome]) -> list[Outcome]:
        if earlier is not None:
            later = [new if is_unsettled(old) else old for old, new in zip(earlier, later, strict=True)]
        shards = {
            shard: each.fields.get("leaderless_ms", 0) / 1000
            for each in later
            if isinstance(each, KvError) and (shard := leaderless_shard(each)) is not None
        }
        self._lost = self._on_leaderless(shards) if shards else set()
        for number, outcome in enumerate(later):
            if type(outcome) is dict or not self._needs_retry(outcome):
                self._on_outcome(number, outcome)
        return later

    def unsettled(self, result: list[Outcome]) -> KvError | None:
        return next((each for each in result if isinstance(each, KvError) and self._needs_retry(each)), None)

    def _needs_retry(self, outcome: Outcome) -> bool:
        return is_unsettled(outcome) and leaderless_shard(outcome) not in self._lost

    def is_refused(self, result: list[Outcome]) -> bool:
        return all(is_session_unknown(each) for each in result)

    def abandon(
        self, result: list[Outcome], *, is_unknown: bool, tried: list[tuple[str, str]]
    ) -> list[Outcome]:
        return result
