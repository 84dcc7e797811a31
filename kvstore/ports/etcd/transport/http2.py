"""The server side of one HTTP/2 connection, without a socket. No other module imports `h2`.

`h2` parses frames and tracks the state of streams. This module adds flow control, and the bounds on what a
peer can cost. A peer that breaks the protocol or floods the node loses its connection. Any other limit ends
only the stream that has met it, because the others may keep leases alive.

All output waits for `_flush`, which runs in a later turn of the loop. So the answers of one turn share a
write, and nothing is sent on a stream whose reset `h2` has seen but not yet reported.

A gRPC client silently repeats a call whose stream was refused, or is above the last id of a GOAWAY. So no
stream is ever refused, and every GOAWAY covers all streams that have been opened.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Sequence
from functools import lru_cache
from struct import Struct
from typing import Any, Final, NamedTuple, Protocol

from h2 import events
from h2.config import H2Configuration
from h2.connection import H2Connection
from h2.errors import ErrorCodes
from h2.settings import SettingCodes, Settings
from h2.stream import StreamInputs
from hpack import Encoder, NeverIndexedHeaderTuple
from hyperframe.frame import GoAwayFrame

from kvstore.base.runtime.protocols import Runtime
from kvstore.ports.etcd.held_bytes import HeldBytes
from kvstore.ports.etcd.transport.frame_meter import FrameMeter, Misuse
from kvstore.ports.etcd.transport.outbox import Outbox

log = logging.getLogger("kvstore.ports.etcd.http2")

STREAMS_MAX: Final = 1024
"""A connection may have this many ordinary streams open; clients queue further calls. Each long-lived stream,
such as a watch, raises the limit, since a call might wait for ever for it to end."""
STREAM_BYTES: Final = 2048
"""The approximate memory of an open stream and its call."""
CROWDED_WRITE_S: Final = 5.0
"""This timeout replaces `Limits.write_s` while other calls wait for the memory that a stream holds."""
STREAM_WINDOW_BYTES: Final = 1 << 20
CONNECTION_WINDOW_BYTES: Final = 1 << 23
BACKLOG_BYTES: Final = 1 << 16
"""A stream with more unsent bytes is backed up. Streams also take turns after sending this many."""
FLUSH_BYTES_MAX: Final = 1 << 19
HEADER_TABLE_BYTES_MAX: Final = 4096
"""Caps the table of sent headers, which `h2` would otherwise grow as far as the peer allows."""
HEADER_EXCESS: Final = 2
"""Headers must be decoded even if their call is refused, because they change the connection's table. Beyond
this multiple of their limit, the connection is closed instead."""
_LAST_STREAM_ID: Final = (1 << 31) - 1
_DATA, _HEADERS = 0, 1
"""Frame types."""
_END_STREAM, _END_HEADERS = 1, 4
"""Frame flags."""
_frame_head = Struct(">IBI").pack
_CONFIGURATION: Final = H2Configuration(
    client_side=False,
    # These checks protect proxies that forward headers, which this server does not do.
    validate_inbound_headers=False,
    normalize_inbound_headers=False,
    validate_outbound_headers=False,
    normalize_outbound_headers=False,
)

Fields = Sequence[tuple[bytes, bytes]]
"""HTTP/2 headers as (name, value) pairs. Headers to be sent must be given as a tuple."""


class Limits(NamedTuple):
    header_bytes_max: int
    header_s: float
    """Time allowed for one frame, or for one block of headers."""
    body_s: float
    """Time allowed for one message."""
    write_s: float
    write_bytes_min: int
    """While answers wait, the peer must read this much in each `write_s`."""


class Socket(Protocol):
    def write(self, content: bytes) -> None: ...

    def hold_input(self, is_held: bool) -> None: ...

    def hang_up(self, *, is_dropped: bool) -> None:
        """Close after what has been written."""


class Receiver(Protocol):
    """Receives the events of one stream. Its methods must not raise."""

    def on_input(self) -> None:
        """`inbox` has grown, or `is_input_ended` has become true."""

    def on_drain(self) -> None: ...

    def on_gone(self) -> None: ...

    def on_limit(self, reason: str) -> None:
        """The stream exceeded a limit and lost its buffers. Send the trailers at once, and nothing else."""


class Stream:
    __slots__ = (
        "_connection",
        "answer_count",
        "head",
        "id",
        "inbox",
        "is_input_ended",
        "is_lasting",
        "kept_bytes",
        "outbox",
        "owed_bytes",
        "promised_bytes",
        "receiver",
        "sent_bytes",
        "tail",
        "unread_since_s",
        "waits_since_s",
    )

    def __init__(self, connection: Http2, number: int) -> None:
        self._connection = connection
        self.id = number
        self.receiver: Receiver | None = None
        """None once the stream has ended. What is sent then is dropped."""
        self.inbox = bytearray()
        self.is_input_ended = False
        self.owed_bytes = 0
        """The bytes received for which the peer has not yet been sent a window update."""
        self.waits_since_s: float | None = None
        """Since when the receiver has waited for the rest of a message. The receiver sets it."""
        self.answer_count = 0
        """The number of queued answers, which earn the peer credit once sent. The receiver counts them."""
        self.head: Fields | None = None
        self.outbox = Outbox()
        self.tail: Fields | None = None
        """`head`, `outbox` and `tail` are still to be sent, in this order. `tail` ends the stream."""
        self.is_lasting = False
        """True for a stream, such as a watch, that may stay open for as long as the peer likes."""
        self.kept_bytes = 0
        """The size of the message that was taken last. The receiver is assumed to hold it."""
        self.promised_bytes = 0
        """The size of an answer that the receiver is still encoding."""
        self.unread_since_s: float | None = None
        self.sent_bytes = 0
        """The bytes sent since `unread_since_s`, when `sweep` first saw the current backlog."""

    @property
    def held_bytes(self) -> int:
        return len(self.inbox) + self.kept_bytes + self.outbox.size + self.promised_bytes

    def take(self, count: int) -> bytearray:
        taken = self.inbox[:count]
        del self.inbox[:count]
        self._connection.hold(-self.kept_bytes)
        self.kept_bytes = count
        return taken

    def make_lasting(self) -> None:
        """Mark the stream as long-lived. Call this before anything is sent."""
        if self.receiver is not None:
            self.is_lasting = True
            self._connection.count_lasting()

    def promise(self, count: int) -> None:
        """Reserve memory for an answer of `count` bytes that `send` will get later."""
        if self.receiver is not None:
            self.promised_bytes += count
            self._connection.hold_unsent(self, count)

    def ask_for_more(self) -> None:
        """Reopen the flow-control window. Without this call, the peer stops after one window of input."""
        if self.owed_bytes >= STREAM_WINDOW_BYTES // 2:
            self._connection.schedule(self)

    def send(self, head: Fields | None, pieces: Sequence[bytes], tail: Fields | None = None) -> None:
        if self.receiver is None or self.tail is not None:
            return
        if head is not None:
            self.head = head
        counted, self.promised_bytes = self.outbox.size + self.promised_bytes, 0
        for piece in pieces:
            self.outbox.add(piece)
        self.tail = tail
        self._connection.schedule(self)
        self._connection.hold_unsent(self, self.outbox.size - counted)


@lru_cache(16)
def _block(fields: Fields) -> bytes:
    """Encode headers without the connection's table, so that the bytes are valid on every connection."""
    return Encoder().encode([NeverIndexedHeaderTuple(*field) for field in fields])


class _H2(H2Connection):
    MAX_CLOSED_STREAMS = STREAMS_MAX

    _count_at = 0

    def send_whole(self, number: int, head: Fields, outbox: Outbox, tail: Fields) -> bool:
        """Send a whole answer as three frames, which takes a fifth of the time of `h2`'s methods. Return
        False and send nothing if the content does not fit, or the peer must be told of a new table size."""
        room = min(self.local_flow_control_window(number), self.max_outbound_frame_size)
        if outbox.size > room or self.encoder.header_table.resized:
            return False
        content = outbox.take(outbox.size)
        states = self.streams[number].state_machine
        states.process_input(StreamInputs.SEND_HEADERS)
        states.process_input(StreamInputs.SEND_END_STREAM)
        self.outbound_flow_control_window -= len(content)
        first, last = _block(head), _block(tail)
        self._data_to_send += b"".join(
            (
                *(_frame_head(len(first) << 8 | _HEADERS, _END_HEADERS, number), first),
                *(_frame_head(len(content) << 8 | _DATA, 0, number), content),
                *(_frame_head(len(last) << 8 | _HEADERS, _END_HEADERS | _END_STREAM, number), last),
            )
        )
        return True

    @property
    def open_inbound_streams(self) -> int:
        """Count the streams only now and then. `h2` does so for each new stream, which also forgets the
        closed ones; `Http2` keeps its own count."""
        if len(self.streams) >= self._count_at:
            self._count_at = 2 * super().open_inbound_streams + 16
        return 0

    def _receive_goaway_frame(self, frame: GoAwayFrame) -> tuple[list[Any], list[events.Event]]:
        """Ignore a client's GOAWAY, after which `h2` would refuse to go on. The client's calls keep running,
        and it closes the socket after the last."""
        return [], []


class Http2:
    def __init__(
        self,
        socket: Socket,
        runtime: Runtime,
        limits: Limits,
        held: HeldBytes,
        on_stream: Callable[[Stream, Fields], None],
    ) -> None:
        """`on_stream` must set the stream's `receiver`."""
        self.streams: dict[int, Stream] = {}
        self.held_bytes = self._unsent_bytes = 0
        self.meter = FrameMeter(HEADER_EXCESS * limits.header_bytes_max, runtime.now())
        self._socket = socket
        self._runtime = runtime
        self._limits = limits
        self._held = held
        self._on_stream = on_stream
        self._due: dict[Stream, None] = {}
        """Streams that have content to send."""
        self._bare: dict[Stream, None] = {}
        """Streams that have only headers or a window update to send, which need no window."""
        self._blocked: dict[Stream, None] = {}
        """Streams that wait for their own window. Those that wait for the connection's stay due."""
        self._is_flush_scheduled = self._is_paused = self._is_input_held = False
        self._ends_when_idle = self._is_closed = self._has_new_limit = False
        self._streams_max = STREAMS_MAX
        self._lasting_count = 0
        self._written_bytes = 0
        self._unread_since_s = runtime.now()
        self._h2 = h2 = _H2(_CONFIGURATION)
        settings = {
            SettingCodes.MAX_CONCURRENT_STREAMS: STREAMS_MAX,
            SettingCodes.INITIAL_WINDOW_SIZE: STREAM_WINDOW_BYTES,
            SettingCodes.MAX_HEADER_LIST_SIZE: limits.header_bytes_max,
        }
        h2.local_settings = Settings(client=False, initial_values=settings)
        h2.decoder.max_header_list_size = HEADER_EXCESS * limits.header_bytes_max
        h2.initiate_connection()
        held.add(self)

    # ---- input -----------------------------------------------------------------------------------

    def receive(self, content: bytes = b"") -> None:
        """Take bytes from the peer, from the preface on. Many frames are handled over several turns."""
        if self._is_closed:
            return
        try:
            frames, has_more = self.meter.admit(content, self._runtime.now())
            happened = self._h2.receive_data(frames)
        except Exception as error:  # noqa: BLE001 - whatever malformed frames make `h2` raise
            self._fail(error)
            return
        for event in happened:
            if self._is_open():
                self._on_event(event)
        if self._is_open():
            self._schedule_flush()
            if has_more != self._is_input_held:
                self._is_input_held = has_more
                self._socket.hold_input(has_more)
            if has_more:
                self._runtime.call_soon(self.receive)

    def _on_event(self, event: Any) -> None:
        kind = type(event)
        if kind is events.RequestReceived:
            if len(self.streams) >= self._streams_max:
                self.drop(f"more than {self._streams_max} streams")
                return
            opened = self.streams[event.stream_id] = Stream(self, event.stream_id)
            # Count the stream before it can end. The limit is enforced only once it has a receiver.
            self.held_bytes += STREAM_BYTES
            self._held.total += STREAM_BYTES
            self._on_stream(opened, event.headers)
            self._held.enforce()
        elif kind is events.RemoteSettingsChanged:
            self._due |= self._blocked
            self._blocked.clear()
            if self._h2.encoder.header_table_size > HEADER_TABLE_BYTES_MAX:
                self._h2.encoder.header_table_size = HEADER_TABLE_BYTES_MAX
        elif (stream := self.streams.get(getattr(event, "stream_id", 0))) is None:
            return
        elif kind is events.DataReceived:
            if stream.tail is not None:
                return
            stream.owed_bytes += event.flow_controlled_length
            stream.inbox += event.data
            self.meter.reward(0, len(event.data))
            self.hold(len(event.data))
            if event.stream_ended is None and stream.receiver is not None:
                stream.receiver.on_input()
        elif kind is events.StreamEnded:
            stream.is_input_ended = True
            if stream.receiver is not None:
                stream.receiver.on_input()
        elif kind is events.WindowUpdated and stream in self._blocked:
            self._due[stream] = self._blocked.pop(stream)
        elif kind is events.StreamReset:
            self._cut(stream)

    def count_lasting(self) -> None:
        self._lasting_count += 1
        self._has_new_limit |= self._lasting_count > self._streams_max - STREAMS_MAX // 2

    def _raise_limit(self) -> None:
        self._has_new_limit = False
        added = max(self._lasting_count + STREAMS_MAX - self._streams_max, 0)
        self._streams_max += added
        self.meter.allow_streams(added)
        self._h2.update_settings({SettingCodes.MAX_CONCURRENT_STREAMS: self._streams_max})

    # ---- memory ----------------------------------------------------------------------------------

    @property
    def has_room(self) -> bool:
        return self._held.has_room(self._unsent_bytes)

    def hold(self, count: int) -> None:
        """Account for bytes that streams take or free. Taking them may end any stream or connection."""
        self.held_bytes += count
        self._held.change(count)

    def hold_unsent(self, stream: Stream, count: int) -> None:
        self._unsent_bytes += count
        self._held.unsent += count
        if stream.is_lasting:
            self._held.streamed += count
        self.hold(count)

    def shed(self, byte_count: int, reason: str) -> None:
        """Free memory by ending the streams that hold most. If none buffers anything, their number is the
        problem."""
        before, streams = self.held_bytes, sorted(self.streams.values(), key=lambda each: -each.held_bytes)
        spared_bytes = streams[0].held_bytes // 2
        for stream in streams:
            if stream.held_bytes > spared_bytes and before - self.held_bytes < byte_count:
                self._end_for_limit(stream, reason)
        if self.held_bytes == before:
            self.drop(reason)

    def _end_for_limit(self, stream: Stream, reason: str) -> None:
        assert stream.receiver is not None, "a listed stream has a receiver"
        self._empty(stream)
        stream.tail = None
        stream.receiver.on_limit(reason)

    def _empty(self, stream: Stream) -> None:
        self._due.pop(stream, None)
        self._blocked.pop(stream, None)
        if unsent_bytes := stream.outbox.size + stream.promised_bytes:
            self.hold_unsent(stream, -unsent_bytes)
            stream.outbox.clear()
        self.hold(-len(stream.inbox) - stream.kept_bytes)
        stream.inbox.clear()
        stream.kept_bytes = stream.promised_bytes = 0

    # ---- output ----------------------------------------------------------------------------------

    def schedule(self, stream: Stream) -> None:
        (self._due if stream.outbox.size else self._bare)[stream] = None
        self._schedule_flush()

    def set_paused(self, is_paused: bool) -> None:
        """Tell whether the socket's buffer is full."""
        self._is_paused = is_paused
        self._schedule_flush()

    def _schedule_flush(self) -> None:
        if not self._is_flush_scheduled:
            self._is_flush_scheduled = True
            self._runtime.call_soon(self._flush)

    def _flush(self) -> None:
        self._is_flush_scheduled = False
        if self._is_closed:
            return
        h2, room = self._h2, FLUSH_BYTES_MAX
        drained: list[Stream] = []
        try:
            if self._has_new_limit:
                self._raise_limit()
            while room > 0 and (queue := self._next_queue()):
                stream = next(iter(queue))
                del queue[stream]
                was_backed_up = stream.outbox.size > BACKLOG_BYTES
                room -= self._send_some(stream)
                if was_backed_up and stream.outbox.size <= BACKLOG_BYTES:
                    drained.append(stream)
            if (window := h2.inbound_flow_control_window) < CONNECTION_WINDOW_BYTES // 2:
                h2.increment_flow_control_window(CONNECTION_WINDOW_BYTES - window)
        except Exception as error:  # noqa: BLE001 - the peer can bring `h2` into states that refuse output
            self._fail(error)
            return
        self._written_bytes += FLUSH_BYTES_MAX - room
        self._socket.write(h2.data_to_send())
        for stream in drained:
            if stream.receiver is not None:
                stream.receiver.on_drain()
        if self._next_queue():
            self._schedule_flush()
        elif self._ends_when_idle and not self.streams:
            self._close()

    def _next_queue(self) -> dict[Stream, None] | None:
        if self._is_paused:
            return None
        return self._bare or (self._due if self._h2.outbound_flow_control_window > 0 else None)

    def _send_some(self, stream: Stream) -> int:
        """Give a stream its turn, and return the number of bytes of content that it has sent."""
        h2, number, outbox = self._h2, stream.id, stream.outbox
        head, tail, size = stream.head, stream.tail, outbox.size
        if head and tail and stream.is_input_ended and h2.send_whole(number, head, outbox, tail):
            self.meter.reward(stream.answer_count, size)
            self.hold_unsent(stream, -size)
            self._forget(stream)
            return size
        if stream.head is not None:
            h2.send_headers(number, stream.head)
            stream.head = None
        sent = allowed = min(size, BACKLOG_BYTES, max(h2.local_flow_control_window(number), 0))
        while allowed:
            count = min(allowed, h2.max_outbound_frame_size)
            h2.send_data(number, outbox.take(count))
            allowed -= count
        if sent or not size:
            self.meter.reward(stream.answer_count, sent)
            stream.answer_count = 0
            self.hold_unsent(stream, -sent)
        stream.sent_bytes += sent
        if not outbox.size or stream.sent_bytes >= self._limits.write_bytes_min:
            stream.unread_since_s = None
        if outbox.size:
            (self._due if sent or h2.outbound_flow_control_window <= 0 else self._blocked)[stream] = None
        elif stream.tail is not None:
            h2.send_headers(number, stream.tail, end_stream=True)
            if not stream.is_input_ended:
                h2.reset_stream(number, ErrorCodes.NO_ERROR)
            self._forget(stream)
            return sent
        if not stream.is_input_ended:
            self._open_window(stream)
        return sent

    def _open_window(self, stream: Stream) -> None:
        """Input that the receiver has left in the inbox stays charged to the window, unless it is the start
        of a message whose rest the receiver waits for."""
        kept = len(stream.inbox) if stream.waits_since_s is None else 0
        if (increment := stream.owed_bytes - kept) >= STREAM_WINDOW_BYTES // 2:
            self._h2.increment_flow_control_window(increment, stream.id)
            stream.owed_bytes -= increment

    def _cut(self, stream: Stream) -> None:
        """End a stream. Its receiver is told in the next turn, as this may run inside another `send`."""
        assert stream.receiver is not None, "a listed stream has a receiver"
        self._runtime.call_soon(stream.receiver.on_gone)
        self._forget(stream)

    def _forget(self, stream: Stream) -> None:
        del self.streams[stream.id]
        self._bare.pop(stream, None)
        self._lasting_count -= stream.is_lasting
        self._empty(stream)
        self.hold(-STREAM_BYTES)
        stream.receiver = None

    # ---- the end ---------------------------------------------------------------------------------

    def sweep(self) -> None:
        """Enforce the deadlines. Call this about once a second."""
        now_s, limits = self._runtime.now(), self._limits
        is_moving = self._written_bytes >= limits.write_bytes_min
        if is_moving or not self._is_paused:
            self._unread_since_s = now_s
        if is_moving:
            self._written_bytes = 0
        if now_s - self._unread_since_s > limits.write_s:
            self.drop("the answers are not read")
        elif self.meter.waited_s(now_s) > limits.header_s:
            self.drop(f"a frame did not arrive whole within {limits.header_s:g} s")
        for stream in self.streams.values():
            if stream.waits_since_s is not None and now_s - stream.waits_since_s > limits.body_s:
                self._end_for_limit(stream, f"a message did not arrive whole within {limits.body_s:g} s")
            elif not stream.outbox.size:
                continue
            elif stream.unread_since_s is None or (is_moving and stream not in self._blocked):
                stream.unread_since_s, stream.sent_bytes = now_s, 0
            elif now_s - stream.unread_since_s > (limit_s := self._write_s_of(stream)):
                self._end_for_limit(stream, f"the answers were not read for {limit_s:g} s")

    def _write_s_of(self, stream: Stream) -> float:
        """Return a stream's write timeout. A long-lived one has none while its memory is not needed."""
        if self._held.is_wanted:
            return CROWDED_WRITE_S
        if stream.is_lasting:
            return math.inf if self.has_room else CROWDED_WRITE_S
        return self._limits.write_s

    def announce_end(self) -> None:
        """Send a GOAWAY but keep serving streams in flight, which `h2`'s own method would refuse to do."""
        goodbye = GoAwayFrame(last_stream_id=_LAST_STREAM_ID, error_code=ErrorCodes.NO_ERROR)
        self._socket.write(self._h2.data_to_send() + goodbye.serialize())

    def end_when_idle(self) -> None:
        self._ends_when_idle = True
        self._schedule_flush()

    def drop(self, reason: str) -> None:
        self._close(ErrorCodes.ENHANCE_YOUR_CALM, reason)

    def _fail(self, error: Exception) -> None:
        if isinstance(error, Misuse):
            self.drop(str(error))
        else:
            self._close(getattr(error, "error_code", ErrorCodes.PROTOCOL_ERROR), f"{error!s:.200}")

    def _close(self, code: int = ErrorCodes.NO_ERROR, reason: str = "") -> None:
        if self._is_closed:
            return
        if code:
            log.debug("closed an HTTP/2 connection: %s", reason)
        goodbye = GoAwayFrame(
            last_stream_id=self._h2.highest_inbound_stream_id,
            error_code=code,
            additional_data=reason.encode(errors="replace"),
        )
        self._socket.write(self._h2.data_to_send() + goodbye.serialize())
        self.on_lost()
        self._socket.hang_up(is_dropped=bool(code))

    def on_lost(self) -> None:
        """End all streams, because the connection is gone."""
        if self._is_closed:
            return
        self._is_closed = True
        self._held.remove(self)
        for stream in list(self.streams.values()):
            self._cut(stream)

    def _is_open(self) -> bool:
        """A method, because the type checker assumes that callbacks change no attribute."""
        return not self._is_closed
