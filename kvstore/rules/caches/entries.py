"""A cache with a bound on the total weight of its entries, each of which may have a time to live."""

from collections.abc import Callable, Hashable
from typing import Any, Final, Protocol

from kvstore.errors import InvalidArgument
from kvstore.rules.caches.eviction import CacheEntry, Eviction
from kvstore.rules.caches.expiry import Expiry
from kvstore.rules.caches.fifo import Fifo
from kvstore.rules.caches.lfu import Lfu
from kvstore.rules.caches.lru import Lru
from kvstore.rules.caches.sieve import Sieve

POLICIES: Final[dict[str, Callable[[], Eviction]]] = {"fifo": Fifo, "lfu": Lfu, "lru": Lru, "sieve": Sieve}
EXPIRED_PER_PUT: Final = 4
"""The most expired entries that one put removes. It exceeds 1, so they are removed faster than puts add
them."""


class Lock(Protocol):
    """A reentrant lock."""

    def acquire(self, blocking: bool, /) -> bool: ...

    def release(self) -> None: ...


class Entries:
    """A cache that evicts entries by `policy` when their total weight would exceed the capacity.

    Expired entries are never returned. Each put removes a few of them before it evicts live entries, but may
    overlook those that expired within the last second. `clock_s` must be monotonic.

    If `lock` is given, any thread may call `get`, and all other methods need the lock. `get` never blocks: a
    hit while another thread holds the lock does not update the eviction order."""

    def __init__(
        self, capacity: int, policy: str, clock_s: Callable[[], float], lock: Lock | None = None
    ) -> None:
        """`capacity` bounds the sum of the weights."""
        if type(capacity) is not int or capacity < 1:
            raise InvalidArgument(f"capacity must be a whole number of at least 1, got {capacity!r:.80}")
        if policy not in POLICIES:
            raise InvalidArgument(f"policy must be one of {', '.join(POLICIES)}, got {policy!r:.80}")
        self.capacity = capacity
        self.policy = policy
        self.weight = 0
        self.hits = 0
        self.misses = 0
        self.evictions = 0
        self._clock_s = clock_s
        self.lock = lock
        self.clear()

    def __len__(self) -> int:
        return len(self._entries)

    def get(self, key: Hashable, default: Any = None) -> Any:
        entry = self._entries.get(key)
        # Read the field only once, because another thread may overwrite it.
        expires_s = None if entry is None else entry.expires_s
        if entry is None or (expires_s is not None and expires_s <= self._clock_s()):
            self.misses += 1
            return default
        self.hits += 1
        entry.uses += 1
        on_get, lock = self._eviction.on_get, self.lock
        if on_get is None:
            return entry.value
        try:
            if lock is None or lock.acquire(False):
                on_get(key)
        except KeyError:  # another thread has just removed it
            pass
        finally:
            # Release even if `acquire` seemed to fail: a signal handler may raise just after it returns.
            if lock is not None:
                try:  # noqa: SIM105 - `suppress` takes as long as a hit
                    lock.release()
                except RuntimeError:  # another thread holds the lock
                    pass
        return entry.value

    def peek(self, key: Hashable, default: Any = None) -> Any:
        """Like `get`, but changes neither the statistics nor the eviction order."""
        entry = self._entries.get(key)
        is_there = entry is not None and (entry.expires_s is None or entry.expires_s > self._clock_s())
        return entry.value if entry is not None and is_there else default

    def put(self, key: Hashable, value: Any, weight: int = 1, ttl_s: float | None = None) -> None:
        """Store an entry. If it is heavier than the capacity, only remove the key's old entry."""
        now_s = self._clock_s()
        try:
            for expired in self._expiry.expired(now_s, EXPIRED_PER_PUT):
                self._remove(expired)
            if weight > self.capacity:
                self._remove(key)
                return
            while self.weight + weight - self._weight_of(key) > self.capacity:
                evicted = self._eviction.evict()
                self._release(evicted, self._entries.pop(evicted))
                self.evictions += 1
            expires_s = None if ttl_s is None else now_s + ttl_s
            entry = self._entries.get(key)
            if entry is None:
                entry = self._entries[key] = CacheEntry(value, weight, expires_s)
            else:
                self._release(key, entry)
                entry.value, entry.weight, entry.expires_s = value, weight, expires_s
                entry.uses += 1
            self.weight += weight
            if expires_s is not None:
                self._expiry.add(key, expires_s)
            self._eviction.on_put(key, entry)
        except BaseException as error:
            self._recover(error)
            raise

    def delete(self, key: Hashable) -> bool:
        """Remove the key, and return whether it had an entry that had not expired."""
        try:
            entry = self._remove(key)
        except BaseException as error:
            self._recover(error)
            raise
        return entry is not None and (entry.expires_s is None or entry.expires_s > self._clock_s())

    def keys(self) -> list[Any]:
        """A snapshot of the keys, including those of expired entries."""
        return list(self._entries)

    def clear(self) -> None:
        self._expiry, self._eviction = Expiry(), POLICIES[self.policy]()
        self._entries: dict[Hashable, CacheEntry] = {}
        self.weight = 0

    def _recover(self, error: BaseException) -> None:
        """A signal handler's exception may leave the tables at odds with each other. The TypeError of an
        unhashable key does not."""
        if not isinstance(error, TypeError):
            self.clear()

    def _weight_of(self, key: Hashable) -> int:
        entry = self._entries.get(key)
        return 0 if entry is None else entry.weight

    def _remove(self, key: Hashable) -> CacheEntry | None:
        entry = self._entries.pop(key, None)
        if entry is not None:
            self._eviction.remove(key)
            self._release(key, entry)
        return entry

    def _release(self, key: Hashable, entry: CacheEntry) -> None:
        self.weight -= entry.weight
        if entry.expires_s is not None:
            self._expiry.remove(key, entry.expires_s)
