"""One call of a method as its handler sees it: the context for the service, and the ways to answer."""

import math
from collections.abc import Callable
from typing import Final, Protocol, runtime_checkable

from kvstore.base.runtime.promises import Promise
from kvstore.node.meta.access import Credentials
from kvstore.node.telemetry.audit import Act
from kvstore.ports.etcd.api.header import Headers
from kvstore.ports.etcd.api.messages import Message
from kvstore.ports.etcd.api.methods import Method
from kvstore.ports.etcd.api.status import CANCELLED, OK, Status, status_of
from kvstore.ports.etcd.held_bytes import HeldBytes
from kvstore.ports.etcd.service.leader_probe import no_leader
from kvstore.ports.etcd.service.service import Etcd
from kvstore.rules.access.caller import Caller
from kvstore.types import ShardId

MESSAGES_PER_TURN: Final = 64
"""A stream yields to the event loop after this many messages from its client."""


class Channel(Protocol):
    """The transport of one call: a gRPC stream, an HTTP request, or a test."""

    @property
    def has_more_requests(self) -> bool:
        """After `take` has returned None: whether the client may still send a message."""

    @property
    def is_backed_up(self) -> bool:
        """True while the client reads more slowly than the handler sends."""

    @property
    def has_room(self) -> bool:
        """True if the backlog of unsent bytes is small enough to add a large answer."""

    def take(self) -> Message | None:
        """Return the client's next message if it is complete. Raises: Status, if it is malformed."""

    def send(self, message: Message) -> None: ...

    def encode_event(self, event: Message) -> bytes:
        """Encode one watch event for `send_events`. Encoded events may be concatenated."""

    def send_events(self, response: Message, pieces: list[bytes]) -> None:
        """Send the WatchResponse `response`, which has no events yet, together with the encoded events in
        `pieces`."""

    def finish(self, last: Message | None, failure: Status | None) -> None:
        """End the call. A unary call has either a `last` message or a `failure`."""


@runtime_checkable
class PieceChannel(Protocol):
    """A channel that can send the single answer of a call in pieces, while it is still being built. In that
    case `finish` is called without a `last` message. It speaks protobuf, so `last` may also be bytes."""

    def begin_message(self, byte_count: int) -> None: ...

    def send_piece(self, piece: bytes) -> None: ...


class Port(Protocol):
    """What a call needs from `dispatch.EtcdPort`."""

    service: Etcd
    headers: Headers
    held: HeldBytes
    request_s: float

    @property
    def is_crowded(self) -> bool: ...

    @property
    def is_leaderless(self) -> bool: ...

    def now(self) -> float: ...

    def count_events(self, byte_count: int) -> None: ...

    def start(self, call: EtcdCall, request: Message | None = None) -> None: ...

    async def take_turn(self, call: EtcdCall) -> None: ...

    def on_ended(self, call: EtcdCall, code: int) -> None: ...


class EtcdCall:
    """One call of an etcd method. It is the service's `Context`. Messages sent after its end are dropped."""

    __slots__ = (
        "_channel",
        "_on_close",
        "_on_wake",
        "_received_count",
        "answer_bytes",
        "arrived_s",
        "caller",
        "credentials",
        "is_open",
        "is_waiting_for_node",
        "key",
        "method",
        "port",
        "request_bytes",
        "requires_leader",
        "runs_since_s",
        "service",
        "shard",
        "started_s",
        "timeout_s",
        "wants_stale",
    )

    caller: Caller
    identity = None
    epoch = None
    wants_redirect = False

    def __init__(
        self,
        port: Port,
        method: Method,
        channel: Channel,
        credentials: Credentials,
        timeout_s: float | None = None,
        requires_leader: bool = False,
    ) -> None:
        self.port = port
        self.service = port.service
        self.method = method
        self.credentials = credentials
        self.timeout_s = timeout_s
        self.requires_leader = requires_leader
        """True if the client sent the metadata `hasleader: true`."""
        self.wants_stale = False
        """True if the client sent the metadata `kv-stale: 1`. The channel sets it."""
        self.started_s = self.arrived_s = self.runs_since_s = port.now()
        """`arrived_s` is reset when the request has fully arrived, and `runs_since_s` when its handler
        starts."""
        self.request_bytes = 0
        """The size of a request that has not been decoded yet. The channel sets it."""
        self.shard: ShardId | None = None
        self.key = b""
        """The key that the call is about, if it has only one. The handler sets it."""
        self.is_open = True
        self.is_waiting_for_node = False
        """True if the stream paused for the node's memory limit, so that `sweep` must wake it."""
        self.answer_bytes = 0
        """The approximate size of the answer. A handler whose answer may be large sets it."""
        self._channel = channel
        self._received_count = 0
        self._on_close: list[Callable[[], None]] = []
        self._on_wake: list[Callable[[], None]] = []

    @property
    def deadline(self) -> float:
        """The time until which this call may wait for the shard. As in etcd, a longer client timeout does not
        extend it. For a stream, the wait is counted from now, so each step gets the full time."""
        port = self.port
        if self.method.streams_responses:
            return port.now() + port.request_s
        own, callers = self.runs_since_s + port.request_s, self.started_s + (self.timeout_s or math.inf)
        return own if own < callers else callers

    @property
    def has_left(self) -> bool:
        return not self.is_open

    @property
    def has_room(self) -> bool:
        return self._channel.has_room

    @property
    def channel(self) -> Channel:
        return self._channel

    @property
    def pieces(self) -> PieceChannel | None:
        return self._channel if isinstance(self._channel, PieceChannel) else None

    def take_request(self) -> Message:
        """Decode the single request of a method that does not stream its requests. Raises: Status."""
        request = self._channel.take()
        if request is None:
            raise Status(CANCELLED, "context canceled")
        return request

    def begin_act(self) -> Act:
        assert self.method.audit, f"{self.method.name} declares no audit line"
        return self.service.backend.begin_act(self, self.method.audit)

    def header(self, revision: int) -> Message:
        return self.port.headers.at(revision)

    def response(self, revision: int) -> Message:
        """Return a new response of the call's method, with only its header."""
        response = self.method.response()
        self.port.headers.fill(response.header, revision)
        return response

    def resume[T](self, step: Callable[[T], None], value: T | None, error: BaseException | None) -> None:
        """Continue a handler that uses callbacks: pass `value` to `step`, or fail the call with `error` if
        there is no value. This never raises, so `partial(call.resume, step)` can serve as a `Done`
        callback."""
        if value is None:
            self.fail(error)
        elif self.is_open:
            try:
                step(value)
            except Exception as failure:  # noqa: BLE001 - becomes the call's status
                self.fail(failure)

    # ---- the end ---------------------------------------------------------------------------------

    def reply(self, response: Message | None, error: BaseException | None = None) -> None:
        """End the call with its last message, or with an error. This fits where a `Done` is expected."""
        if self.is_open:
            self.is_open = False
            failure = None if error is None else self.status_of(error)
            self._channel.finish(response, failure)
            self._ended(OK if failure is None else failure.code)
        if error is not None:
            # The traceback forms a cycle that would keep the request in memory until a garbage collection.
            error.__traceback__ = error.__cause__ = error.__context__ = None

    def reply_encoded(self, response: bytes) -> None:
        """Like `reply`, for a response that is in protobuf's encoding already."""
        self.reply(response if self.pieces else self.method.response.FromString(response))

    def fail(self, error: BaseException | None) -> None:
        assert error is not None, "a call fails with an error"
        self.reply(None, error)

    def status_of(self, error: BaseException) -> Status:
        return status_of(error, has_token=self.credentials[0] is not None)

    def on_close(self, callback: Callable[[], None]) -> None:
        """Call back once when the call has ended, for whatever reason."""
        if self.is_open:
            self._on_close.append(callback)
        else:
            callback()

    def closed(self) -> Promise[None]:
        promise: Promise[None] = Promise()
        self.on_close(lambda: promise.resolve(None))
        return promise

    def _ended(self, code: int) -> None:
        self.port.on_ended(self, code)
        while self._on_close:
            self._on_close.pop(0)()
        if self._on_wake:
            self.wake()

    # ---- streams ---------------------------------------------------------------------------------

    def send(self, message: Message) -> bool:
        """Send one message of a stream. After False, wait for `on_drain` before sending more."""
        if self.is_open:
            self._channel.send(message)
        return self.is_open and not self._channel.is_backed_up

    def send_events(self, response: Message, pieces: list[bytes]) -> None:
        if self.is_open:
            self._channel.send_events(response, pieces)

    @property
    def is_backed_up(self) -> bool:
        """Whether a watch must pause: its client is slow, or all watches together buffer too much."""
        return self.is_open and (self._channel.is_backed_up or self.port.is_crowded)

    def check_leader(self) -> None:
        """Raise if the client requires a leader, and there has been none for a while. A serializable read
        checks again at its end, because it may have waited for one in vain."""
        if self.requires_leader and self.port.is_leaderless:
            raise no_leader()

    def end_without_leader(self) -> None:
        """If the client has asked for it, end the stream when the shard has had no leader for a while."""
        if self.requires_leader:
            self.service.leader_probe.listen(self.fail, self.closed())

    def on_drain(self, callback: Callable[[], None]) -> None:
        """Call back once, when sending may resume or the call has ended."""
        if self.is_backed_up:
            self.is_waiting_for_node |= self.port.is_crowded
            self._on_wake.append(lambda: self.on_drain(callback))
        else:
            callback()

    async def drained(self) -> None:
        """Wait until more of a long answer may be sent, or the call has ended."""
        if self.method.is_open_ended:
            promise: Promise[None] = Promise()
            self.on_drain(lambda: promise.resolve(None))
            await promise
        while self.is_open and self._channel.is_backed_up:
            await self._woken()

    async def receive(self) -> Message | None:
        """Return the client's next message, or None after its last one or the end of the call. A client that
        does not read its answers has to wait."""
        channel = self._channel
        self._received_count += 1
        if self._received_count % MESSAGES_PER_TURN == 0:
            self.service.backend.runtime.call_soon(self.wake)
            await self._woken()
        while self.is_open:
            if not channel.is_backed_up:
                message = channel.take()
                if message is not None or not channel.has_more_requests:
                    return message
            await self._woken()
        return None

    def _woken(self) -> Promise[None]:
        promise: Promise[None] = Promise()
        self._on_wake.append(lambda: promise.resolve(None))
        return promise

    # ---- for the channel -------------------------------------------------------------------------

    def wake(self) -> None:
        """Resume the handler: input has arrived or ended, or the channel is no longer backed up."""
        self.is_waiting_for_node = False
        callbacks, self._on_wake = self._on_wake, []
        for callback in callbacks:
            callback()

    def abandon(self, code: int) -> None:
        """End the call without an answer, because its channel is gone."""
        if self.is_open:
            self.is_open = False
            self._ended(code)
