"""Responses saved in the store under the caller's Idempotency-Key, so that a retry is not executed again.

A request first claims its key by writing a "running" record. All keys of one principal (authenticated caller)
share a hash tag, and thus a shard. So one single-shard transaction can claim a key and charge the quota.
"""

from collections.abc import Callable
from contextlib import suppress
from hashlib import sha256
from typing import Final, Literal, NamedTuple

import msgspec

from kvstore import reserved
from kvstore.client import op, when
from kvstore.client.aio.client import AsyncClient
from kvstore.errors import Conflict, DiskFull, KvError, OutOfRange, is_unwritable
from kvstore.gateway.problems import LimitReached

PREFIX: Final = f"{reserved.GATEWAY.decode()}answers/"
RETENTION_S: Final = 86_400
DAY_BYTES_MAX: Final = 8 * 1024 * 1024
"""Quota per principal and UTC day. Records live for a day, so a principal stores at most twice this much."""
RECORD_BYTES: Final = 256
"""Approximate size of a record without its response."""
ATTEMPTS: Final = 3


class IdempotencyRecord(msgspec.Struct, frozen=True, omit_defaults=True):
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


class RecordKeys(NamedTuple):
    """The store keys of one idempotency record, and of the counter of its principal's quota."""

    key: str
    quota: str


_encode: Final = msgspec.msgpack.Encoder().encode
_decode: Final = msgspec.msgpack.Decoder(IdempotencyRecord).decode


class SavedAnswers:
    def __init__(self, kv: AsyncClient, wall_s: Callable[[], float]) -> None:
        self._kv = kv
        self._wall_s = wall_s

    def keys_of(self, principal: str, route: str, key: str) -> RecordKeys:
        prefix = f"{PREFIX}{{{_hash(principal)[:32]}}}/"
        return RecordKeys(
            prefix + _hash(f"{route}\0{key}"), f"{prefix}used-{int(self._wall_s() // RETENTION_S)}"
        )

    async def claim(self, keys: RecordKeys, own: IdempotencyRecord) -> IdempotencyRecord | None:
        """Claim the key for a new request and return None, or return the record that the key already has.

        Raises: LimitReached, if the principal's quota is used up. After any other KvError the key may or may
        not be claimed."""
        try:
            for _ in range(ATTEMPTS):
                done = await self._kv.commit(
                    [when(keys.key).absent(), when(keys.quota).exists()],
                    then=[
                        op.incr(keys.quota, RECORD_BYTES, max=DAY_BYTES_MAX),
                        op.put(keys.key, _encode(own), ttl=RETENTION_S),
                    ],
                    otherwise=[op.get(keys.key)],
                )
                if done.succeeded:
                    return None
                if (found := done.results[0]) is not None:
                    return _decode(found.value)
                with suppress(Conflict):
                    await self._kv.put(keys.quota, "0", ttl=2 * RETENTION_S, if_absent=True)
        except OutOfRange:
            raise LimitReached(
                "the caller's quota of saved responses is used up: omit Idempotency-Key, or retry tomorrow",
                {"Retry-After": str(RETENTION_S - int(self._wall_s() % RETENTION_S))},
            ) from None
        except KvError as error:
            # A store that takes no new claims can still replay a saved response.
            if is_unwritable(error) and (found := await self._kv.get(keys.key)) is not None:
                return _decode(found.value)
            raise
        raise Conflict("the key changes too fast")

    async def save(self, keys: RecordKeys, own: IdempotencyRecord, answer: IdempotencyRecord) -> None:
        """Replace the claim by the response. If the response exceeds the quota, mark the record as lost."""
        is_own = [when(keys.key).value.eq(_encode(own))]
        try:
            await self._kv.commit(
                is_own,
                then=[
                    op.incr(keys.quota, len(answer.head) + len(answer.body), max=DAY_BYTES_MAX),
                    op.put(keys.key, _encode(answer), ttl=RETENTION_S),
                ],
            )
        except OutOfRange:
            lost = msgspec.structs.replace(own, state="lost")
            await self._kv.commit(is_own, then=[op.put(keys.key, _encode(lost), ttl=RETENTION_S)])

    async def release(self, keys: RecordKeys, own: IdempotencyRecord) -> None:
        """Delete the claim of a request that was not executed, so that the caller can retry."""
        is_own = [when(keys.key).value.eq(_encode(own))]
        try:
            await self._kv.commit(is_own, then=[op.delete(keys.key), op.incr(keys.quota, -RECORD_BYTES)])
        except DiskFull:  # It refuses the refund, but not the delete.
            await self._kv.commit(is_own, then=[op.delete(keys.key)])


def _hash(text: str) -> str:
    return sha256(text.encode("utf-8", "surrogatepass")).hexdigest()
