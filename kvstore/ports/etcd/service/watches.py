"""etcd's watches. Many share one stream to a client, and each is a tail of the node's feed (`node/watch/`).

Clients resume after the revision of the latest event or progress notice. So a notice must name a revision up
to which everything has been sent, and beyond which nothing has.
"""

from collections import deque
from collections.abc import Hashable
from typing import Final, NamedTuple, Protocol

from kvstore.base.runtime.promises import Promise, sleep
from kvstore.errors import (
    Conflict,
    InvalidArgument,
    KvError,
    OutcomeUnknown,
    Overloaded,
    ReadTimeout,
    Unavailable,
)
from kvstore.node.watch import Interest
from kvstore.node.watch.events import Event, Events
from kvstore.node.watch.outlets import Outlet
from kvstore.node.watch.tail import Tail
from kvstore.ports.etcd.service.checks import require_read
from kvstore.ports.etcd.service.space import Space
from kvstore.reserved import prefix_end
from kvstore.service.backend import Backend
from kvstore.service.context import Context, holder_of
from kvstore.store.etcd.queries import State
from kvstore.store.etcd.space import PREFIX, TO_THE_END, KeyValue, lease_number, stored_range
from kvstore.store.kv.ops import Item

ALL_WATCHES: Final = -1
"""The id in the answer to a progress request."""
PROGRESS_REQUESTS_MAX: Final = 100
"""A stream remembers this many unanswered progress requests. Older ones share the answers of newer ones."""
RETRY_S: Final = 0.2


class Wanted(NamedTuple):
    key: bytes
    range_end: bytes = b""
    start_revision: int = 0
    """If 0, the watch begins after the newest revision."""
    watch_id: int = 0
    """If 0, the watch gets the stream's next free id."""
    has_puts: bool = True
    has_deletes: bool = True
    has_prev: bool = False
    has_progress: bool = False
    may_fragment: bool = False


class Sink(Outlet, Protocol):
    """Receives what a stream sends. `revision` is the one for the message's header."""

    def created(self, watch_id: int, revision: int) -> None: ...

    def part(self, watch: Watch, events: Events) -> None:
        """Receives some events of a large revision, which must not be sent before `events` is called."""

    def events(self, watch: Watch, events: Events, revision: int) -> None:
        """Receives the events that complete one or more revisions. After a `part` there may be none."""

    def progress(self, watch_id: int, revision: int) -> None: ...

    def compacted(self, watch_id: int, floor: int) -> None: ...

    def canceled(self, watch_id: int, revision: int, reason: KvError | None) -> None: ...


class Watches:
    def __init__(self, backend: Backend, space: Space) -> None:
        self._backend = backend
        self._space = space
        self._streams: dict[WatchStream, None] = {}
        backend.access.on_change.append(self._authorize_again)

    def open(self, context: Context, sink: Sink, until: Promise[None]) -> WatchStream:
        """Returns a stream without watches, which lives until `until` is done."""
        self._backend.guard.require_user(context)
        stream = WatchStream(self._backend, self._space, context, sink)
        self._streams[stream] = None
        until.on_done(lambda _: self._close(stream))
        return stream

    def _close(self, stream: WatchStream) -> None:
        del self._streams[stream]
        stream.close()

    def _authorize_again(self) -> None:
        for stream in list(self._streams):
            stream.authorize_again()


class WatchStream:
    """The caller must await each request before it makes the next."""

    def __init__(self, backend: Backend, space: Space, context: Context, sink: Sink) -> None:
        self.sink = sink
        self.holder = holder_of(context)
        self._backend = backend
        self._space = space
        self._context = context
        self._watches: dict[int, Watch] = {}
        self._next_id = 0
        self._is_open = True
        self._is_ticking = False
        self._awaited: deque[int] = deque(maxlen=PROGRESS_REQUESTS_MAX)
        """For each unanswered progress request, the revision that all watches must reach."""
        self._finished: Promise[None] | None = None
        self.revision = 0
        """The newest revision that this stream has seen."""

    async def create(self, wanted: Wanted) -> None:
        """Waits for as long as the shard has no leader. Raises: KvError, if the watch is refused."""
        state = await self._state()
        if state is None:
            return
        self._check(wanted)
        watch = Watch(self, wanted._replace(watch_id=wanted.watch_id or self._take_id()), state.floor)
        self.sink.created(watch.id, state.revision)
        floor = state.floor_for_watch(wanted.start_revision)
        if wanted.start_revision and wanted.start_revision < floor:
            self.sink.compacted(watch.id, floor)
        elif self._is_open:
            self._watches[watch.id] = watch
            watch.begin(self._backend, max(1, wanted.start_revision or state.revision + 1), state.revision)
            if wanted.has_progress and not self._is_ticking:
                self._tick_later()

    def cancel(self, watch_id: int, reason: KvError | None = None) -> None:
        """As in etcd, an unknown id gets no answer."""
        watch = self._watches.get(watch_id)
        if watch is not None:
            self.sink.canceled(watch_id, max(self.revision, watch.tail.feed.revision), reason)
            self.forget(watch)

    async def request_progress(self) -> None:
        """The answer follows once all watches have reached the revision that is the newest now."""
        state = await self._state()
        if state is not None:
            self._awaited.append(state.revision)
            self._answer_progress()

    def finished(self) -> Promise[None]:
        """Returns a promise that resolves once the stream has nothing more to send. Call this after the
        client's last request."""
        self._finished = finished = Promise[None]()
        self._check_finished()
        return finished

    def _check_finished(self) -> None:
        if self._finished is not None and not self._watches:
            self._answer_progress()
            self._finished.resolve(None)

    def authorize_again(self) -> None:
        """Cancels the watches whose grant is gone."""
        for watch in list(self._watches.values()):
            try:
                self._authorize(watch.wanted)
            except KvError as refusal:
                self.cancel(watch.id, refusal)

    def forget(self, watch: Watch) -> None:
        watch.tail.close()
        watch.unsent = []
        self._watches.pop(watch.id, None)
        if self._awaited:
            self._backend.runtime.call_soon(self._answer_progress)
        if self._finished is not None:
            self._backend.runtime.call_soon(self._check_finished)

    def close(self) -> None:
        self._is_open = False
        self._awaited.clear()
        for watch in list(self._watches.values()):
            self.forget(watch)

    # ---- creating --------------------------------------------------------------------------------

    async def _state(self) -> State | None:
        """Returns None if the stream is closed before the shard answers."""
        state = None
        while self._is_open and state is None:
            try:
                state = await self._space.state(self._context.deadline)
                self.revision = max(self.revision, state.revision)
            except Unavailable, ReadTimeout, Overloaded, OutcomeUnknown:
                await sleep(self._backend.runtime, RETRY_S)
        return state if self._is_open else None

    def _check(self, wanted: Wanted) -> None:
        self._authorize(wanted)
        self._backend.guard.check_key(wanted.key)
        # One more byte, so that a range can end right after the longest key.
        self._backend.guard.check_bytes("the range's end", "key_bytes_max", len(wanted.range_end) - 1)
        if wanted.range_end not in (b"", TO_THE_END) and wanted.key >= wanted.range_end:
            raise InvalidArgument("mvcc: watcher range is empty")
        if wanted.watch_id and wanted.watch_id in self._watches:
            raise Conflict("mvcc: duplicate watch ID provided on the WatchStream")
        self._backend.watches.check_room(self.holder)

    def _authorize(self, wanted: Wanted) -> None:
        caller = self._backend.access.authenticate_locally(self._context.credentials)
        require_read(caller, wanted.key, wanted.range_end)

    def _take_id(self) -> int:
        while self._next_id in self._watches:
            self._next_id += 1
        self._next_id += 1
        return self._next_id - 1

    # ---- progress --------------------------------------------------------------------------------

    def _answer_progress(self) -> None:
        reached = self._common_progress() if self._awaited else None
        while self._awaited and reached is not None and self._awaited[0] <= reached:
            self._awaited.popleft()
            self.sink.progress(ALL_WATCHES, reached)
        if self._awaited:
            self._backend.watches.after_next_read(self._answer_progress)
            for feed in dict.fromkeys(watch.tail.feed for watch in self._watches.values()):
                if feed.revision < self._awaited[-1]:
                    feed.hurry()

    def _common_progress(self) -> int | None:
        """Returns None unless all watches are at the same revision."""
        reached = (watch.tail.progress() for watch in self._watches.values())
        first = next(reached, self.revision)
        return first if first is not None and all(each == first for each in reached) else None

    def _tick_later(self) -> None:
        self._is_ticking = True
        self._backend.runtime.call_later(self._backend.config.etcd.progress_s, self._tick)

    def _tick(self) -> None:
        self._is_ticking = False
        watches = [watch for watch in self._watches.values() if watch.wanted.has_progress]
        self._backend.watches.backlog.for_each(watches, Watch.send_progress)
        if watches:
            self._tick_later()


class Watch:
    """One watch of a stream; a `tail.Reader`."""

    def __init__(self, stream: WatchStream, wanted: Wanted, floor: int) -> None:
        self.id = wanted.watch_id
        self.wanted = wanted
        self._stream = stream
        self.floor = floor
        self._start, self._end = stored_range(wanted.key, wanted.range_end)
        self.selection: Hashable = self._start, self._end, wanted.has_puts, wanted.has_deletes
        self._is_idle = True
        """No event has been sent since the last progress notice was due."""
        self.unsent: list[bytes] = []
        """The sink keeps the encoded parts of an unfinished revision here."""
        self.tail: Tail

    def begin(self, backend: Backend, revision: int, newest: int) -> None:
        start, wanted = self._start, self.wanted
        interest = Interest(None, _common_prefix(start, self._end)) if wanted.range_end else Interest(start)
        self.tail = Tail(backend.watches, interest, self, self._stream.sink, wants_prev=wanted.has_prev)
        backend.watches.holders.add(self.tail, self._stream.holder)
        self.tail.begin(revision, newest)

    def shows_prev(self, event: Event) -> bool:
        """Whether to send the previous value. If the history is compacted up to the event's revision, the
        previous value counts as compacted too, and is left out."""
        return self.wanted.has_prev and event.prev is not None and event.revision > self.floor

    def send_progress(self) -> None:
        """Sends a notice to an idle watch that is up to date, unless this node has lost the shard."""
        sink, feed, reached = self._stream.sink, self.tail.feed, self.tail.progress()
        if self._is_idle and reached is not None and feed.is_fresh and not sink.is_backed_up:
            sink.progress(self.id, reached)
        self._is_idle = True
        # On a node without a replica, the next notice would otherwise lack the revisions of other keys.
        feed.hurry()

    def wants(self, event: Event) -> bool:
        is_kind_wanted = self.wanted.has_deletes if event.item is None else self.wanted.has_puts
        return is_kind_wanted and self._start <= event.key < self._end

    def on_events(self, events: Events, is_complete: bool) -> None:
        stream, self._is_idle = self._stream, False
        if events:
            stream.revision = max(stream.revision, events[-1].revision)
        if is_complete:
            stream.sink.events(self, events, stream.revision)
        else:
            stream.sink.part(self, events)

    def on_compacted(self, oldest: int) -> None:
        self._stream.forget(self)
        self._stream.sink.compacted(self.id, oldest)


def row_of_item(stored_key: bytes, item: Item) -> KeyValue:
    key, lease = stored_key.removeprefix(PREFIX), lease_number(item.lease)
    return KeyValue(key, item.value or b"", item.create_revision, item.revision, item.version, lease)


def _common_prefix(start: bytes, end: bytes) -> bytes:
    """Returns a prefix of all keys in [start, end). The range must not be empty."""
    length = next((at for at in range(len(start)) if start[at] != end[at]), len(start))
    longer = start[: length + 1]
    return longer if prefix_end(longer) == end else start[:length]
