"""The socket of the Redis port."""

import math

from msgspec.structs import replace

from kvstore.base.runtime.sliced_input import SlicedInput
from kvstore.base.tcp.connection import Connection
from kvstore.base.tcp.listener import Listener
from kvstore.ports.protocol import export_connections
from kvstore.ports.redis.engine.replies import Error, encode
from kvstore.ports.redis.resp import connection as redis
from kvstore.ports.redis.resp.port import RedisPort
from kvstore.ports.redis.service.service import Redis
from kvstore.service.backend import Backend


class RedisListener(Listener):
    def __init__(self, backend: Backend, service: Redis, beside: Listener) -> None:
        super().__init__(replace(beside.limits, idle_s=math.inf), budget=backend.router.budget)
        self.input = SlicedInput(backend.runtime, lambda: self.connection_count)
        self.wrap = self.input.wrap
        self.share_caps_with(beside)
        self.port = RedisPort(backend, service)
        export_connections(self, backend.metrics, "Redis")

    def _new_connection(self) -> Connection:
        return _RedisConnection(self)

    def end_waits(self) -> None:
        self.port.stop()

    def free_memory(self) -> None:
        largest = max(self._connections, key=lambda each: each.buffered_bytes)
        assert isinstance(largest, _RedisConnection)
        largest.drop()


class _RedisConnection(Connection):
    """Adapts an asyncio transport to the `Socket` interface that a Redis connection uses.

    Idle clients never time out. The time of last activity, `since_s`, starts at 0, and replies advance it
    only after any required login. So among long-idle clients, those without a login are dropped first."""

    def __init__(self, listener: RedisListener) -> None:
        super().__init__(listener)
        self._port, self._input = listener.port, listener.input
        self._redis: redis.Connection | None = None
        """Created when the first bytes arrive, because the client's TLS certificate is known by then."""
        self._has_input_ended = self._is_input_awaited = False

    def data_received(self, data: bytes) -> None:
        if self.is_refusing:
            return
        if self._redis is None:
            if self.plain_paths is not None:
                self._refuse_with(b"ERR this port needs TLS: use rediss:// or redis-cli --tls")
                return
            assert self.transport is not None
            peer = self.transport.get_extra_info("peername") or ("", 0)
            self._redis = self._port.connect(self, peer[:2], self.client_name)
        self._redis.receive(data, self._input.waited_s)

    def eof_received(self) -> bool:
        self._has_input_ended = True
        if self._redis is None or self.is_refusing:
            return False
        if self._redis.is_serving:
            self._redis.end()  # at once, or a blocked pop could take an element for a client that has left
        else:
            self._input.backlog.run(self._redis.end)
        return True

    def connection_lost(self, error: BaseException | None) -> None:
        super().connection_lost(error)
        if self._redis is not None:
            self._redis.on_lost()

    def resume_writing(self) -> None:
        super().resume_writing()
        if self._redis is not None and not self.is_refusing:
            self.await_input(self._is_input_awaited)
            # Call `on_drain` later, because the transport is in the middle of a write when it calls this.
            self.listener.loop.call_soon(self._redis.on_drain)

    # ---- for the listener ------------------------------------------------------------------------

    def refuse_busy(self) -> None:
        self._refuse_with(b"ERR max number of clients reached")

    def expire(self) -> None:
        self._refuse_with(b"ERR the command did not arrive whole within %g s" % self.wait_limit_s)

    def end_idle(self) -> None:
        if self._redis is not None:
            self._redis.end()
        elif not self.is_refusing:
            self.hang_up(is_dropped=False)

    @property
    def is_idle(self) -> bool:
        client = self._redis
        is_in_use = client is not None and (client.is_serving or client.subscriber.count > 0)
        return not (is_in_use or self.is_lingering)

    @property
    def is_in_transaction(self) -> bool:
        client = self._redis
        return client is not None and (client.transaction.is_open or bool(client.transaction.watches))

    @property
    def awaits_first_request(self) -> bool:
        return not self.since_s

    def _refuse_with(self, text: bytes) -> None:
        if self._redis is not None:
            self._redis.close(Error(text))
        else:
            self.write(encode(Error(text), 2))
            self.hang_up(is_dropped=True)

    # ---- for the Redis connection ----------------------------------------------------------------

    def write(self, content: bytes) -> None:
        if transport := self._open_transport():
            if not self.is_slow and self._redis is not None and self._redis.is_trusted:
                self.since_s = self.listener.now_s
            transport.write(content)

    def await_input(self, is_awaited: bool) -> None:
        self._is_input_awaited = is_awaited
        if not is_awaited:
            self.stop_waiting_for_peer()
        elif not self.is_paused and self._open_transport():
            self.wait_for_peer()

    def account(self, held_bytes: int) -> None:
        if held_bytes != self.buffered_bytes and (not held_bytes or self._open_transport()):
            super().account(held_bytes)

    def hang_up(self, *, is_dropped: bool) -> None:
        self.account(0)
        super().hang_up(is_dropped=is_dropped)
        if self._has_input_ended and (transport := self._open_transport()):
            transport.close()

    def drop(self) -> None:
        self.listener.buffered_bytes -= self.buffered_bytes
        self.buffered_bytes, self.is_refusing = 0, True
        self.listener.drop(self)
