"""Responses saved in the store under the caller's Idempotency-Key, so that a retry is not executed again.

All keys of one principal share a hash tag and thus a shard. Claiming a key and charging the principal's quota
is therefore a transaction on a single shard.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from hashlib import sha256
from typing import Final, Literal, NamedTuple

import msgspec

from kvstore.client import op, when
from kvstore.client.aio.client import AsyncClient
from kvstore.errors import Conflict, OutOfRange
from kvstore.gateway.problems import LimitReached

PREFIX: Final = "_gateway/answers/"
KEPT_S: Final = 86_400
DAY_BYTES_MAX: Final = 8 * 1024 * 1024
"""Quota per principal and UTC day. Records live for a day, so a principal stores at most twice this much."""
RECORD_BYTES: Final = 256
"""Approximate size of a record without its response."""
ATTEMPTS: Final = 3


class Kept(msgspec.Struct, frozen=True, omit_defaults=True):
    request: bytes
    """Hash of the request. The Idempotency-Key must not be reused for a different request."""
    claim: bytes
    """Random id of the attempt that claimed the key."""
    since_s: float
    """Wall time of the claim."""
    state: Literal["running", "answered", "lost"] = "running"
    status: int = 0
    head: bytes = b""
    body: bytes = b""


class Place(NamedTuple):
    """The store keys of one idempotency record, and of the counter of its principal's quota."""

    key: str
    used: str


_encode: Final = msgspec.msgpack.Encoder().encode
_decode: Final = msgspec.msgpack.Decoder(Kept).decode


class Answers:
    def __init__(self, kv: AsyncClient, wall_s: Callable[[], float]) -> None:
        self._kv = kv
        self._wall_s = wall_s

    def place(self, principal: str, route: str, key: str) -> Place:
        whose = f"{PREFIX}{{{_hash(principal)[:32]}}}/"
        return Place(whose + _hash(f"{route}\0{key}"), f"{whose}used-{int(self._wall_s() // KEPT_S)}")

    async def claim(self, place: Place, mine: Kept) -> Kept | None:
        """Claim the key for a new request and return None, or return the record that the key already has.

        Raises: LimitReached, if the principal's quota is used up. After any other KvError the key may or may
        not be claimed."""
        try:
            for _ in range(ATTEMPTS):
                done = await self._kv.commit(
                    [when(place.key).absent(), when(place.used).exists()],
                    then=[
                        op.incr(place.used, RECORD_BYTES, max=DAY_BYTES_MAX),
                        op.put(place.key, _encode(mine), ttl=KEPT_S),
                    ],
                    otherwise=[op.get(place.key)],
                )
                if done.succeeded:
                    return None
                if (found := done.results[0]) is not None:
                    return _decode(found.value)
                with suppress(Conflict):
                    await self._kv.put(place.used, "0", ttl=2 * KEPT_S, if_absent=True)
        except OutOfRange:
            raise LimitReached(
                "too many answers are kept for this caller: send no Idempotency-Key, or come tomorrow",
                {"Retry-After": str(KEPT_S - int(self._wall_s() % KEPT_S))},
            ) from None
        raise Conflict("the key changes too fast")

    async def keep(self, place: Place, mine: Kept, answer: Kept) -> None:
        """Replace the claim by the response. If the response exceeds the quota, mark the record as lost."""
        ours = [when(place.key).value.eq(_encode(mine))]
        try:
            await self._kv.commit(
                ours,
                then=[
                    op.incr(place.used, len(answer.head) + len(answer.body), max=DAY_BYTES_MAX),
                    op.put(place.key, _encode(answer), ttl=KEPT_S),
                ],
            )
        except OutOfRange:
            lost = msgspec.structs.replace(mine, state="lost")
            await self._kv.commit(ours, then=[op.put(place.key, _encode(lost), ttl=KEPT_S)])

    async def release(self, place: Place, mine: Kept) -> None:
        """Delete the claim of a request that was not executed, so that the caller can retry."""
        await self._kv.commit(
            [when(place.key).value.eq(_encode(mine))],
            then=[op.delete(place.key), op.incr(place.used, -RECORD_BYTES)],
        )


def _hash(text: str) -> str:
    return sha256(text.encode("utf-8", "surrogatepass")).hexdigest()
