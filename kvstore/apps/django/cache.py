"""A backend for Django's `CACHES`, whose entries are ordinary keys of the store.

    CACHES = {"default": {"BACKEND": "kvstore.apps.django.cache.KvCache", "LOCATION": "django/cache/"}}

`LOCATION` is the prefix of the keys. The client is made by `Client.from_env(**OPTIONS)`.
"""

import pickle  # noqa: TID251 - Django's callers may cache any object; a grant must guard the prefix
import re
from collections.abc import Iterable, Mapping
from hashlib import sha256
from typing import Any, Final

from asgiref.sync import sync_to_async
from django.conf import settings
from django.core.cache import DEFAULT_CACHE_ALIAS
from django.core.cache.backends.base import DEFAULT_TIMEOUT, BaseCache
from django.core.exceptions import ImproperlyConfigured

from kvstore.client import Client, op, when
from kvstore.client.arguments import INT64_MAX, INT64_MIN
from kvstore.errors import Conflict, DiskFull, InvalidArgument, NotANumber, QuotaExceeded, TooLarge

TTL_S_MIN: Final = 0.1
TTL_S_MAX: Final = 3650 * 24 * 3600
"""The default limits of the store. Django's callers know of none, so a timeout is moved into this range."""
KEY_BYTES_MAX: Final = 4096
"""The default limit of the store, which includes `LOCATION`. A longer key is stored under its hash."""

_CACHE_ENGINES: Final = ("kvstore.apps.django.sessions", "django.contrib.sessions.backends.cache")
"""The session engines that have no other copy of a session."""
_SESSION_KEY: Final = re.compile(r"django\.contrib\.sessions\.cache[a-z0-9]+")
"""The keys of those engines. Those of `cached_db` have an underscore."""

_clients: list[tuple[Mapping[str, Any], Client]] = []
"""The clients of this process, with their options. Django makes a backend for each thread and each async
request, and closes it after each request. So no backend owns a client, and `close` does nothing."""


class KvCache(BaseCache):  # type: ignore[misc]
    """The methods are those of `BaseCache`. Each raises the client's errors."""

    def __init__(self, location: object, params: Mapping[str, Any]) -> None:
        super().__init__(params)
        if not isinstance(location, str) or not location.endswith("/") or "://" in location:
            raise ImproperlyConfigured(
                'KvCache: LOCATION must be a prefix of keys that ends in "/", like "django/cache/". '
                "The addresses of the nodes belong in KVCTL_ENDPOINTS"
            )
        try:
            self._kv = _client_with(params.get("OPTIONS", {})).namespace(location)
        except (InvalidArgument, TypeError) as error:
            raise ImproperlyConfigured(f"KvCache at {location}: {error}") from error
        self._key_bytes_max = KEY_BYTES_MAX - len(location.encode())
        self._location = location
        _check_that_it_spares_sessions(location)

    def get(self, key: Any, default: Any = None, version: int | None = None) -> Any:
        item = self._kv.get(self.make_and_validate_key(key, version))
        return default if item is None else _decode(item.value)

    def has_key(self, key: Any, version: int | None = None) -> bool:
        return self._kv.get(self.make_and_validate_key(key, version)) is not None

    def set(self, key: Any, value: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None) -> None:
        ttl_s = self.get_backend_timeout(timeout)
        if ttl_s == 0:
            self.delete(key, version)
            return
        try:
            self._kv.put(self.make_and_validate_key(key, version), _encode(value), ttl=ttl_s)
        except _outdating(key):
            self.delete(key, version)
            raise

    def replace(
        self, key: Any, value: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None
    ) -> bool:
        """Set a key only if it exists, and return whether it did. A refusal leaves the old value."""
        ttl_s = self.get_backend_timeout(timeout)
        if ttl_s == 0:
            return self.delete(key, version)
        stored = self.make_and_validate_key(key, version)
        return bool(
            self._kv.commit([when(stored).exists()], then=[op.put(stored, _encode(value), ttl=ttl_s)])
        )

    def add(self, key: Any, value: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None) -> bool:
        ttl_s = self.get_backend_timeout(timeout)
        if ttl_s == 0:
            return not self.has_key(key, version)
        try:
            self._kv.put(self.make_and_validate_key(key, version), _encode(value), ttl=ttl_s, if_absent=True)
        except Conflict:
            return False
        return True

    def incr(self, key: Any, delta: int = 1, version: int | None = None) -> int:
        stored = self.make_and_validate_key(key, version)
        try:
            done = self._kv.commit([when(stored).exists()], then=[op.incr(stored, delta)])
        except NotANumber as error:
            raise TypeError(f"the value of {key!r} is not an integer of 64 bits") from error
        if not done:
            raise ValueError(f"Key '{key}' not found")
        return int(done.results[0].value)

    def touch(self, key: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None) -> bool:
        ttl_s = self.get_backend_timeout(timeout)
        if ttl_s == 0:
            return self.delete(key, version)
        return bool(self._kv.touch(self.make_and_validate_key(key, version), ttl_s))

    def delete(self, key: Any, version: int | None = None) -> bool:
        return bool(self._kv.delete(self.make_and_validate_key(key, version)))

    def clear(self) -> None:
        if self._location == _location_of_sessions() and settings.SESSION_CACHE_ALIAS == DEFAULT_CACHE_ALIAS:
            raise ImproperlyConfigured(
                "KvCache: clear() would log everybody out, because the sessions are in the default cache. "
                f"Add a cache at {self._location}, name it in SESSION_CACHE_ALIAS, and give the default "
                "cache another LOCATION"
            )
        self._kv.delete_range("")

    def get_many(self, keys: Iterable[Any], version: int | None = None) -> dict[Any, Any]:
        with self._kv.batch() as batch:
            gets = {key: batch.get(self.make_and_validate_key(key, version)) for key in keys}
        return {key: _decode(item.value) for key, get in gets.items() if (item := get.result())}

    def set_many(
        self, data: Mapping[Any, Any], timeout: Any = DEFAULT_TIMEOUT, version: int | None = None
    ) -> list[Any]:
        ttl_s = self.get_backend_timeout(timeout)
        if ttl_s == 0:
            self.delete_many(data, version)
            return []
        with self._kv.batch(check=False) as batch:
            puts = {
                key: batch.put(self.make_and_validate_key(key, version), _encode(value), ttl=ttl_s)
                for key, value in data.items()
            }
        self.delete_many(
            (key for key, put in puts.items() if isinstance(put.error, _outdating(key))), version
        )
        batch.settle()
        return []

    def delete_many(self, keys: Iterable[Any], version: int | None = None) -> None:
        with self._kv.batch() as batch:
            for key in keys:
                batch.delete(self.make_and_validate_key(key, version))

    def make_and_validate_key(self, key: Any, version: int | None = None) -> str:
        made: str = super().make_and_validate_key(key, version)
        encoded = str(made).encode(errors="surrogatepass")
        return made if len(encoded) <= self._key_bytes_max else f"sha256:{sha256(encoded).hexdigest()}"

    def get_backend_timeout(self, timeout: Any = DEFAULT_TIMEOUT) -> float | None:
        """Return the time to live in seconds: 0 if the entry has expired already, None if it never does."""
        seconds: float | None = self.default_timeout if timeout is DEFAULT_TIMEOUT else timeout
        if seconds is None:
            return None
        return 0 if seconds <= 0 else min(max(seconds, TTL_S_MIN), TTL_S_MAX)

    # `BaseCache` runs the other methods in a thread too. But it builds these from `aget`, `aset` and
    # `adelete`, which would lose concurrent increments, and take a request for each key.

    async def ahas_key(self, key: Any, version: int | None = None) -> bool:
        return await sync_to_async(self.has_key)(key, version)

    async def aincr(self, key: Any, delta: int = 1, version: int | None = None) -> int:
        return await sync_to_async(self.incr)(key, delta, version)

    async def aget_many(self, keys: Iterable[Any], version: int | None = None) -> dict[Any, Any]:
        return await sync_to_async(self.get_many)(keys, version)

    async def aset_many(
        self,
        data: Mapping[Any, Any],
        timeout: Any = DEFAULT_TIMEOUT,  # noqa: ASYNC109 - Django's name for the time to live
        version: int | None = None,
    ) -> list[Any]:
        return await sync_to_async(self.set_many)(data, timeout, version)

    async def adelete_many(self, keys: Iterable[Any], version: int | None = None) -> None:
        await sync_to_async(self.delete_many)(keys, version)


def _outdating(key: Any) -> tuple[type[Exception], ...]:
    """The errors of a `set` after which the key's old value is deleted, because it is out of date.

    Django's own engine saves sessions with `set`. A session has no other copy, and the request that tried to
    change it fails, so its old value is still right."""
    return () if _SESSION_KEY.fullmatch(str(key)) else (TooLarge, QuotaExceeded, DiskFull)


def _check_that_it_spares_sessions(location: str) -> None:
    """This is no system check, because Django imports a backend only after it has collected its checks."""
    if not (sessions := _location_of_sessions()).startswith(location):
        return
    if any(each == location for alias, each in _locations().items() if alias != settings.SESSION_CACHE_ALIAS):
        raise ImproperlyConfigured(
            f"KvCache: clear() of the cache at {location} would log everybody out, because the sessions are "
            f"at {sessions}. Give them a LOCATION that does not begin with another cache's"
        )


def _location_of_sessions() -> str:
    """Empty unless a `KvCache` has the only copy of each session."""
    if not settings.configured or settings.SESSION_ENGINE not in _CACHE_ENGINES:
        return ""
    return _locations().get(settings.SESSION_CACHE_ALIAS, "")


def _locations() -> dict[str, str]:
    return {
        alias: str(entry.get("LOCATION"))
        for alias, entry in settings.CACHES.items()
        if entry.get("BACKEND") == f"{__name__}.KvCache"
    }


def _client_with(options: Mapping[str, Any]) -> Client:
    """If two threads add a client at once, both use the first one. The other never connects."""
    if all(known != options for known, _ in _clients):
        _clients.append((dict(options), Client.from_env(**options)))
    return next(client for known, client in _clients if known == options)


def _encode(value: Any) -> bytes:
    """The store can add only to a decimal number. A subclass of `int`, like `bool`, must keep its type."""
    if type(value) is int and INT64_MIN <= value <= INT64_MAX:
        return b"%d" % value
    return pickle.dumps(value, pickle.HIGHEST_PROTOCOL)


def _decode(stored: bytes) -> Any:
    """Raises only UnpicklingError, so that callers can tell a bad value from a failed read."""
    try:
        return pickle.loads(stored) if stored.startswith(pickle.PROTO) else int(stored)
    except Exception as error:
        raise pickle.UnpicklingError(f"a cached value cannot be loaded: {error!r}") from error
