"""Starts a Lua interpreter in a child process, and talks to it from the node's event loop."""

import asyncio
import logging
import os
import select
import socket
import subprocess
import sys
from functools import partial
from pathlib import Path
from typing import Final

from msgspec import DecodeError, msgpack

import kvstore
from kvstore.base.runtime.promises import Promise
from kvstore.base.runtime.protocols import Runtime
from kvstore.ports.redis.engine.lua_messages import (
    Finished,
    Invalid,
    Killed,
    LuaAnswer,
    LuaRequest,
    RedisCall,
)
from kvstore.ports.redis.lua.frames import LENGTH_BYTES, RESULT_BYTES_MAX, Log, Ready, frame

log = logging.getLogger("kvstore.lua.process")

_QUICK_ANSWER_MS: Final = 1
"""The node blocks up to this long for Lua's answer, because that is usually quicker than a turn of the event
loop."""
_BLOCKING_S_MAX: Final = 0.004
"""After blocking the event loop for this long, the node waits for the Lua process asynchronously."""
_FRAME_BYTES_MAX: Final = RESULT_BYTES_MAX + (1 << 20)
_READ_BYTES: Final = 64 << 10
_LOG_LEVELS: Final = (logging.DEBUG, logging.DEBUG, logging.INFO, logging.WARNING)
_INHERITED: Final = ("LD_LIBRARY_PATH", "DYLD_LIBRARY_PATH")
"""The child inherits only these variables, which Python may need to start. Others may hold secrets."""
_PROGRAM: Final = (
    "import sys; sys.path[:] = sys.argv[2:]; "
    "from kvstore.ports.redis.lua.child import main; main(int(sys.argv[1]))"
)
_decode: Final = msgpack.Decoder(tuple[float, Ready | Log | RedisCall | Finished | Invalid | Killed]).decode


class LuaProcess:
    """Runs Lua scripts in a child process, as `scripts.Interpreter`. Create it on the running event loop."""

    def __init__(self, runtime: Runtime, bytes_max: int) -> None:
        self.ready: Promise[None] = Promise()
        self.is_alive = True
        self.worked_s = 0.0
        self._runtime = runtime
        self._loop = asyncio.get_running_loop()
        self._answer: Promise[LuaAnswer] = Promise()
        self._received = bytearray()
        self._unsent = memoryview(b"")
        self._blocking_since_s: float | None = None
        self._child: subprocess.Popen[bytes] | None = None
        self._socket: socket.socket | None = None
        self._poll = select.poll()
        runtime.in_thread(partial(_start, bytes_max), self._on_started, thread="lua")

    def ask(self, request: LuaRequest) -> Promise[LuaAnswer]:
        if self.is_alive:
            self._answer = Promise()
            self._unsent = memoryview(frame(request))
            self._send()
            if self._unsent and self._socket is not None:
                self._loop.add_writer(self._socket, self._send_rest)
            elif self._socket is not None and self._may_block() and self._poll.poll(_QUICK_ANSWER_MS):
                self._receive()
        return self._answer

    def kill(self, reason: str) -> None:
        if not self.is_alive:
            return
        self.is_alive, self._unsent, self._received = False, memoryview(b""), bytearray()
        self._release()
        waiting, self._answer = self._answer, Promise()
        self._answer.resolve(Killed(reason))
        self.ready.resolve(None)
        waiting.resolve(Killed(reason))

    def _on_started(
        self, started: tuple[subprocess.Popen[bytes], socket.socket] | None, error: BaseException | None
    ) -> None:
        if started is None:
            self.kill(f"the Lua process could not be started: {error}")
            return
        self._child, self._socket = started
        if self.is_alive:
            self._poll.register(self._socket, select.POLLIN)
            self._loop.add_reader(self._socket, self._receive)
        else:
            self._release()

    def _release(self) -> None:
        if self._child is not None and self._socket is not None:
            self._loop.remove_reader(self._socket)
            self._loop.remove_writer(self._socket)
            self._socket.close()
            self._child.kill()
            self._runtime.in_thread(self._child.communicate, lambda result, error: None, thread="lua")
            self._child = self._socket = None

    def _may_block(self) -> bool:
        now_s = self._runtime.now()
        if self._blocking_since_s is None:
            self._blocking_since_s = now_s
            self._runtime.call_soon(self._on_turn)
        return now_s - self._blocking_since_s < _BLOCKING_S_MAX

    def _on_turn(self) -> None:
        self._blocking_since_s = None

    def _send(self) -> None:
        assert self._socket is not None, "asked before it was ready"
        try:
            self._unsent = self._unsent[self._socket.send(self._unsent) :]
        except BlockingIOError:
            pass
        except OSError:
            self._on_ended()

    def _send_rest(self) -> None:
        self._send()
        if not self._unsent and self._socket is not None:
            self._loop.remove_writer(self._socket)
            self._unsent = memoryview(b"")  # Even an empty slice keeps the whole frame in memory.

    def _receive(self) -> None:
        if self._socket is None:
            return
        try:
            chunk = self._socket.recv(_READ_BYTES)
        except BlockingIOError:
            return
        except OSError:
            chunk = b""
        if not chunk:
            self._on_ended()
        self._received += chunk
        while self.is_alive and len(received := self._received) >= LENGTH_BYTES:
            end = LENGTH_BYTES + int.from_bytes(received[:LENGTH_BYTES])
            if end > _FRAME_BYTES_MAX:
                self.kill("the Lua process sent too large a message")
            if end > len(received):
                return
            packed = memoryview(received)[LENGTH_BYTES:end]
            self._received = received[end:]
            self._on_frame(packed)

    def _on_frame(self, packed: memoryview) -> None:
        try:
            self.worked_s, message = _decode(packed)
        except DecodeError as error:
            message = Killed(f"the Lua process sent a malformed message: {error}")
        if isinstance(message, Ready):
            self.ready.resolve(None)
        elif isinstance(message, Log):
            log.log(_LOG_LEVELS[message.level % len(_LOG_LEVELS)], "a script says %r", message.text)
        elif isinstance(message, Killed):
            self.kill(message.reason)
        else:
            self._answer.resolve(message)

    def _on_ended(self) -> None:
        log.warning("the Lua process has ended; the next script starts another")
        self.kill("the Lua process has ended")


def _start(bytes_max: int) -> tuple[subprocess.Popen[bytes], socket.socket]:
    """Starts the child in its own session, so that terminal signals miss it. It inherits only stderr."""
    paths = [*map(os.path.abspath, sys.path), str(Path(kvstore.__file__).parent.parent)]
    ours, theirs = socket.socketpair()
    with theirs:
        child = subprocess.Popen(
            [sys.executable, "-I", "-S", "-c", _PROGRAM, str(bytes_max), *paths],
            stdin=subprocess.PIPE,
            stdout=theirs.fileno(),
            cwd="/",
            env={name: os.environ[name] for name in _INHERITED if name in os.environ},
            start_new_session=True,
        )
    ours.setblocking(False)
    return child, ours
