"""Looks up API tokens in the store, throttled so that guessing can neither find a token nor overload the
store.

Only unknown tokens count against an address, because many valid tokens may share one address behind a NAT.
"""

import asyncio
from typing import Final
from weakref import WeakValueDictionary

from kvstore.apps.caches.local import Cache
from kvstore.apps.limits.limiter import Limiter
from kvstore.base.runtime.promises import Promise
from kvstore.errors import KvError, Unavailable
from kvstore.gateway.problems import LimitReached
from kvstore.gateway.store import TOKENS_MAX, Store
from kvstore.gateway.tokens import PREFIX
from kvstore.rules.limits.subject import caller, subject_of

UNKNOWN_MAX: Final = 20_000
UNKNOWN_S: Final = 10
MISSES: Final = "10/second"
"""Allowed rate of unknown tokens per address. Above this rate, new tokens are rejected without a lookup."""
AT_ONCE: Final = 10
"""Concurrent lookups of new tokens per address, at first. So a burst of guesses cannot outrun `MISSES`."""
AT_ONCE_MAX: Final = 512
PACED_S: Final = 5.0
"""Each valid token that has waited this long adds a slot, until the address has no lookups left. Shorter
bursts keep their slow pace, at which a backend without a queue sheds none of them."""
TURN_S: Final = 60.0
"""Maximum time of a lookup, including its wait for a slot."""


class _Turns:
    """The slots of one address."""

    def __init__(self) -> None:
        self.slots = asyncio.Semaphore(AT_ONCE)
        self.slot_count = AT_ONCE
        self.found_count = 0
        self.outage_count = 0
        """Lookups that failed while no other found a token. Each also fails the lookups that wait."""


class Lookups:
    def __init__(self, store: Store) -> None:
        self._store = store
        self._unknown: Cache[str, bool] = Cache(UNKNOWN_MAX, ttl=UNKNOWN_S)
        self._seen: Cache[str, bool] = Cache(TOKENS_MAX, policy="sieve")
        """Tokens known to exist. Kept here because the near cache is emptied when its watch restarts."""
        self._misses = Limiter({"rate": MISSES, "algorithm": "fixed-window"})
        self._paused: Cache[str, bool] = Cache(UNKNOWN_MAX)
        """Addresses that have exceeded `MISSES`."""
        self._turns: WeakValueDictionary[str, _Turns] = WeakValueDictionary()
        self._running: dict[tuple[str, str | None], Promise[bytes | None]] = {}

    def is_unknown(self, digest: str) -> bool:
        """Whether a lookup within the last `UNKNOWN_S` found no such token."""
        return bool(self._unknown.get(digest))

    def look_up(self, digest: str, address: str) -> Promise[bytes | None]:
        """Get the token's record, or None if there is none. Identical concurrent lookups share one promise.

        Raises, or the promise fails with: LimitReached. The promise also fails if the store is unreachable.
        """
        source = None if self._seen.get(digest) else subject_of("ip", caller(ip=address)) or ""
        running = self._running.get((digest, source))
        if running is None:
            if source is not None:
                self._check(source)
            reading = self._read(digest) if source is None else self._read_in_turn(digest, source)
            running = self._running[digest, source] = self._store.run(reading)
            running.on_done(lambda _: self._end(digest, source))
        return running

    def _end(self, digest: str, source: str | None) -> None:
        del self._running[digest, source]

    def _check(self, source: str) -> None:
        if self._paused.get(source):
            raise LimitReached("too many unknown tokens came from this address", {"Retry-After": "1"})

    async def _read_in_turn(self, digest: str, source: str) -> bytes | None:
        turns = self._turns.setdefault(source, _Turns())
        loop = asyncio.get_running_loop()
        outage_count, paced_until = turns.outage_count, loop.time() + PACED_S
        async with asyncio.timeout(TURN_S), turns.slots:
            self._check(source)
            if turns.outage_count != outage_count:
                raise Unavailable("the lookup of an earlier token has failed")
            found_count = turns.found_count
            try:
                value = await self._read(digest)
            except KvError:
                turns.outage_count += turns.found_count == found_count
                raise
            if value is not None:
                turns.found_count += 1
                if loop.time() >= paced_until and turns.slot_count < AT_ONCE_MAX:
                    turns.slot_count += 1
                    turns.slots.release()
            elif not (verdict := self._misses.judge(source)).remaining:
                self._paused.put(source, True, ttl=max(1, verdict.reset_ms) / 1000)
            return value

    async def _read(self, digest: str) -> bytes | None:
        value = await self._store.tokens.get(PREFIX + digest)
        if value is None:
            self._unknown.put(digest, True)
            self._seen.delete(digest)
        else:
            self._seen.put(digest, True)
        return value
