"""A typed value that follows its key: `kv.typed(Settings).live("settings")`."""

import asyncio
import logging
import weakref
from collections.abc import Callable, Generator
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final, Self

from kvstore.base.forks import now_s
from kvstore.base.interruptions import Latch
from kvstore.client import arguments
from kvstore.client.changes import Change, Delete, Expire, Put, Resynced
from kvstore.client.following import AsyncBackgroundWatch, BackgroundWatch, WatchCallbacks, is_refusal
from kvstore.client.guard import unguarded
from kvstore.client.typed_json import InvalidValue, JsonCodec
from kvstore.errors import KeyNotFound, KvError, Unavailable

if TYPE_CHECKING:
    from kvstore.client.item import Item


FORK_WAIT_S: Final = 1.0
"""How long the first read in a forked child waits for the cluster, before it uses the parent's value."""

log = logging.getLogger("kvstore.client")


class _Copy[T]:
    """The last good value of a key. The background watch refers only to this object, so that a `Live` that
    the program has dropped can be collected."""

    value: T

    def __init__(
        self, key: bytes, codec: JsonCodec[T], default: T | None, on_change: Callable[[T], object] | None
    ) -> None:
        self._key, self._codec, self._default, self.on_change = key, codec, default, on_change
        self.error: Exception | None = None
        self.refusal: KvError | None = None
        self._stored: bytes | None = None
        """The key's present value, good or bad. None if it does not exist."""
        self.answered = Latch()
        """Set once this process has read the key, or has given up waiting for that."""

    def begin(self, item: Item | None) -> None:
        self._stored = None if item is None else item.value
        try:
            self.value = self._decode()
        except InvalidValue as error:
            if self._default is None:
                raise
            self.value, self.error = self._default, error
            log.warning("%s; the default is used", error)
        self.answered.set()

    def callbacks(self) -> WatchCallbacks:
        return WatchCallbacks(self._apply, self._on_fork, self._note_failure)

    def _on_fork(self) -> None:
        self.answered = Latch()

    def _note_failure(self, error: KvError) -> None:
        if is_refusal(error):
            self.refusal = error
            self.answered.set()

    def _apply(self, change: Change) -> None:
        self.refusal = None
        match change:
            case Put(value=stored):
                self._take(stored)
            case Delete() | Expire():
                self._take(None)
            case Resynced(items):
                self._take(items[0].value if items else None)
                self.answered.set()

    def _take(self, stored: bytes | None) -> None:
        if stored == self._stored:
            return
        self._stored = stored
        try:
            self.value, self.error = self._decode(), None
        except (InvalidValue, KeyNotFound) as error:
            self.error = error
            log.warning("%s; the last good value stays in use", error)
            return
        # Set `answered` before calling `on_change`, which may read the live value. That read would otherwise
        # wait for `answered`.
        self.answered.set()
        if self.on_change is not None:
            try:
                self.on_change(self.value)
            except Exception:
                log.exception("on_change failed for the key %r", self._key)

    def _decode(self) -> T:
        if self._stored is None:
            if self._default is None:
                raise KeyNotFound(f"there is no key {self._key!r}, and no default")
            return self._default
        try:
            value = self._codec.decode(self._stored)
        except InvalidValue as error:
            raise InvalidValue(f"the key {self._key!r} is {error}") from None
        if unknown := self._codec.unknown_fields(self._stored, value):
            log.warning("the key %r has fields that %s ignores: %.200r", self._key, self._codec.name, unknown)
        return value


@arguments.not_a_plain_value("`value`")
class BaseLive[T]:
    def __init__(
        self,
        kv: Any,
        key: bytes,
        codec: JsonCodec[T],
        default: T | None,
        on_change: Callable[[T], object] | None,
    ) -> None:
        self._kv, self._key = kv, key
        self._copy = _Copy(key, codec, default, on_change)
        self._is_closed = False

    def __bool__(self) -> bool:
        raise TypeError("a live value is neither true nor false: look at its `value`")

    @property
    def value(self) -> T:
        """The last good value. Reading it sends no request, and also works while the cluster is unreachable.
        All callers get the same object, so do not modify it. Raises Unavailable after `close`."""
        if self._is_closed or self._kv.is_closed:
            raise Unavailable(f"the live value of the key {self._key!r} is closed, or its client is")
        self._keep_following()
        return self._copy.value

    @property
    def error(self) -> Exception | None:
        """Why `value` is not the key's present value: the key is invalid or deleted, or this client may no
        longer read it. Otherwise None."""
        return self._copy.refusal or self._copy.error

    def _keep_following(self) -> None:
        raise NotImplementedError

    def _set_lifetime(self, start: Callable[[], None], stop: Callable[[], object]) -> None:
        """A watch that calls `on_change` is needed until `close`, also in forked children. Any other is
        needed only for reads of this object."""
        if self._copy.on_change is None:
            weakref.finalize(self, stop).atexit = False
        else:
            self._kv._root._driver.followers[start] = None


class Live[T](BaseLive[T]):
    """The value of one key, which a thread keeps up to date. Threads and forked children may share it."""

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        with unguarded():
            self._copy.begin(self._kv.get(self._key))
        self._watch = BackgroundWatch(self._kv, self._copy.callbacks(), key=self._key, snapshot=True)
        self._watch.start()
        self._set_lifetime(self._watch.start, self._watch.close)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()

    def close(self) -> None:
        """Stop following the key. Closing the client does that too."""
        self._is_closed = True
        self._kv._root._driver.followers.pop(self._watch.start, None)
        self._watch.close()

    def _keep_following(self) -> None:
        self._watch.start()
        if not (answered := self._copy.answered).is_set() and not answered.wait(FORK_WAIT_S):
            answered.set()
            log.warning("the key %r keeps its value from before the fork until the store answers", self._key)


class AsyncLive[T](BaseLive[T]):
    """`Live` for an `AsyncClient`. It has a value after `await`, or inside `async with`."""

    _watch: AsyncBackgroundWatch | None = None

    def __await__(self) -> Generator[Any, None, Self]:
        return self.__aenter__().__await__()

    async def __aenter__(self) -> Self:
        with unguarded():
            item = None if self._watch else await self._kv.get(self._key)
        if self._is_closed:
            raise Unavailable(f"the live value of the key {self._key!r} is closed")
        if self._watch is None:
            self._copy.begin(item)
            watch = AsyncBackgroundWatch(self._kv, self._copy.callbacks(), key=self._key, snapshot=True)
            watch.start()
            self._watch, loop = watch, asyncio.get_running_loop()

            def stop() -> None:
                with suppress(RuntimeError):  # the loop has ended, and the watch with it
                    loop.call_soon_threadsafe(watch.close)

            self._set_lifetime(watch.start, stop)
        self._watch.start()
        deadline = now_s() + FORK_WAIT_S
        while not self._copy.answered.is_set() and now_s() < deadline:  # noqa: ASYNC110 - a thread's event
            await asyncio.sleep(0.01)
        return self

    async def __aexit__(self, *exception: object) -> None:
        await self.close()

    async def close(self) -> None:
        """Stop following the key. Closing the client does that too."""
        if self._watch is not None:
            self._watch.check_loop()
        self._is_closed = True
        if self._watch is not None:
            self._kv._root._driver.followers.pop(self._watch.start, None)
            self._watch.close()
            await self._watch.wait_closed()

    def _keep_following(self) -> None:
        if self._watch is None:
            raise RuntimeError("a live value of an AsyncClient begins with `await` or `async with`")
        self._watch.check()
        # This fails in a thread without the client's event loop. That loop keeps following the key anyway.
        with suppress(RuntimeError):
            self._watch.start()
