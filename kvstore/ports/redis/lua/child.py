"""The child process: answers a node's requests with a `Sandbox`.

Its standard output is a socket to the node. Its standard input is a pipe to which nothing is written, and
which the system closes when the node ends.
"""

import os
import resource
import socket
import sys
import threading
import time
from typing import Final, NoReturn

from msgspec import DecodeError, Struct, msgpack

from kvstore.ports.redis.engine.lua_messages import Killed, LuaRequest, RedisCall, Resume
from kvstore.ports.redis.lua.frames import LENGTH_BYTES, LOG_LINES_MAX, Log, Ready, frame
from kvstore.ports.redis.lua.sandbox import Sandbox

_MEASURE_EVERY_S: Final = 0.005
"""The processor time is read at most this often: doing so for each `redis.call` would cost a tenth more."""


class _Node:
    """Lets the sandbox call the parent node process, by exchanging messages over the socket."""

    def __init__(self) -> None:
        self._socket = socket.socket(fileno=sys.stdout.fileno())
        self._read = os.fdopen(self._socket.fileno(), "rb", closefd=False).read
        self._decode = msgpack.Decoder(LuaRequest).decode
        self.log_count = 0
        self._worked_s = self._measure_at_s = 0.0

    def send(self, message: Struct) -> None:
        if (now_s := time.monotonic()) >= self._measure_at_s:
            self._worked_s, self._measure_at_s = time.process_time(), now_s + _MEASURE_EVERY_S
        try:
            self._socket.sendall(frame((self._worked_s, message)))
        except OSError:
            os._exit(0)

    def receive(self) -> LuaRequest:
        try:
            request: LuaRequest = self._decode(self._read(int.from_bytes(self._read(LENGTH_BYTES))))
        except OSError, DecodeError:
            os._exit(0)
        return request

    def call(self, call: RedisCall) -> bytes:
        self.send(call)
        request = self.receive()
        if not isinstance(request, Resume):
            os._exit(1)
        return request.reply

    def log(self, level: int, text: bytes) -> None:
        self.log_count += 1
        if self.log_count <= LOG_LINES_MAX:
            self.send(Log(level, text))

    def kill(self, reason: str) -> NoReturn:
        self.send(Killed(reason))
        os._exit(0)


def main(bytes_max: int) -> None:
    # Lua runs without the GIL, so this thread can end the process even while a script loops for ever.
    threading.Thread(target=_end_with_node, daemon=True).start()
    node = _Node()
    sandbox = Sandbox(node, bytes_max)
    # In case a script escapes the sandbox, forbid new files, sockets and processes.
    for limit in (resource.RLIMIT_NOFILE, resource.RLIMIT_NPROC, resource.RLIMIT_CORE):
        resource.setrlimit(limit, (0, 0))
    node.send(Ready())
    while True:
        request = node.receive()
        assert not isinstance(request, Resume)
        node.log_count = 0
        node.send(sandbox.answer(request))


def _end_with_node() -> None:
    os.read(sys.stdin.fileno(), 1)
    os._exit(0)
