"""Decides what a shared cache does while the store is unreachable. With `on_outage="open"` it bypasses the
store, and reads are misses. With "closed" the errors are raised."""

import logging
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import TYPE_CHECKING

from kvstore.apps.breaker import CircuitBreaker
from kvstore.base.forks import now_s
from kvstore.client.transport.plan import is_session_unknown
from kvstore.errors import InvalidArgument, KvError, TooLarge, is_unwritable

if TYPE_CHECKING:
    from kvstore.client import AsyncClient, Client

_UNGUARDED = nullcontext()

log = logging.getLogger("kvstore.apps.cache_outage")


class CacheOutage:
    def __init__(self, kv: Client | AsyncClient, name: str, on_outage: str) -> None:
        if on_outage not in ("open", "closed"):
            raise InvalidArgument(f'on_outage must be "open" or "closed", got {on_outage!r:.80}')
        self._kv, self._name, self._is_open = kv, name, on_outage == "open"
        # The circuit breaker is kept on the client, because a program may create a new cache object for each
        # request.
        self._breaker: CircuitBreaker = kv._driver.attached.setdefault((CacheOutage, name), CircuitBreaker())

    def may_read(self) -> bool:
        return not self._is_open or self._breaker.may_ask(now_s())

    def may_fill(self) -> bool:
        """Return whether to store a loaded value. With "open", it is not stored after a failed request,
        because the caller would probably wait for a second timeout."""
        return not self._is_open or self._breaker.is_healthy

    def is_at_standby(self) -> bool:
        return is_at_standby(self._kv, self._name)

    def asking(self) -> AbstractContextManager[float | None]:
        """Wrap an optional request, and yield its timeout (None for the client's default). With "open",
        suppress errors that indicate an outage. Others, such as a missing grant, are raised."""
        return self._guarded() if self._is_open else _UNGUARDED

    @contextmanager
    def _guarded(self) -> Iterator[float]:
        breaker, asked_at = self._breaker, now_s()
        try:
            yield min(self._kv._driver.timeout_s, breaker.timeout_s(asked_at))
        except KvError as error:
            if breaker.is_refusal(error) or is_session_unknown(error) or self._kv.is_closed:
                self._answered()
                raise
            if breaker.is_healthy:
                log.warning("the cache %s is bypassed until the store answers: %s", self._name, error)
            breaker.failed(asked_at, now_s())
        else:
            self._answered()

    @contextmanager
    def filling(self) -> Iterator[float | None]:
        """Like `asking`, for the put of a loaded value. It suppresses all errors of the store."""
        try:
            with self.asking() as timeout, unless_unwritable(self._kv, self._name):
                yield timeout
        except TooLarge as error:
            warned: set[str] = self._kv._driver.attached.setdefault(TooLarge, set())
            if self._name not in warned:
                warned.add(self._name)
                log.warning("the cache %s cannot keep a value, so each call loads it: %s", self._name, error)
        except KvError:
            pass

    def _answered(self) -> None:
        if not self._breaker.is_healthy:
            log.info("the cache %s is in use again", self._name)
        self._breaker.answered()


def is_at_standby(kv: Client | AsyncClient, name: str) -> bool:
    """Whether a standby has refused this cache's writes. Each further refusal would wait for a survey of the
    endpoints. The regular surveys notice a promotion."""
    driver = kv._root._driver
    return driver.core.routes.is_standby and name in driver.attached.get(unless_unwritable, ())


@contextmanager
def unless_unwritable(kv: Client | AsyncClient, name: str) -> Iterator[None]:
    """Wrap the put of a loaded value. The refusal of a full or closed store is suppressed, and logged once.
    It must not open the circuit breaker, because reads still work."""
    refused: set[str] = kv._root._driver.attached.setdefault(unless_unwritable, set())
    try:
        yield
    except KvError as error:
        if not is_unwritable(error):
            raise
        if name not in refused:
            refused.add(name)
            log.warning("the cache %s keeps no loaded value until the store takes writes: %s", name, error)
    else:
        refused.discard(name)
