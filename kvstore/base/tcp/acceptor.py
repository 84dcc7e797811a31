"""Accepts many connections in one turn of the event loop.

uvloop accepts one connection per turn, and a busy node's turn takes milliseconds. Clients that reconnect
together, as after a failover, would wait for hundreds of turns. So a second descriptor of the listening
socket takes the connections that the loop's own server leaves in the backlog.
"""

import asyncio
import os
import socket
import sys
from collections.abc import Callable
from typing import Final

ACCEPTS_PER_TURN: Final = 256
STAGED_ACCEPTS_PER_TURN: Final = 128
"""A port with stages does not slice its input, so all their TLS handshakes may share one turn."""
BUSY_ACCEPTS_PER_TURN: Final = 32
"""During a burst of large requests, each new connection is likely to bring a long first read."""
OVERDRAFT: Final = 16
"""Connections that may be accepted beyond `files_left`, to replace others or to be refused."""


class Acceptor:
    def __init__(
        self,
        listening_fd: int,
        new_protocol: Callable[[], asyncio.BaseProtocol],
        per_turn: Callable[[], int],
        files_left: Callable[[], int] = lambda: sys.maxsize,
    ) -> None:
        self._files_left = files_left
        self._per_turn = per_turn
        self._loop = asyncio.get_running_loop()
        self._new_protocol = new_protocol
        self._opening: set[asyncio.Task[None]] = set()
        self._socket = socket.socket(fileno=os.dup(listening_fd))
        self._socket.setblocking(False)
        self._loop.add_reader(self._socket.fileno(), self._accept)

    @property
    def opening_count(self) -> int:
        """Accepted sockets that have no protocol object yet. `files_left` must allow for them."""
        return len(self._opening)

    async def close(self) -> None:
        """Stop accepting, and wait until each socket that was already accepted has been handed to its
        protocol object."""
        self._loop.remove_reader(self._socket.fileno())
        self._socket.close()
        if self._opening:
            await asyncio.wait(self._opening)

    def _accept(self) -> None:
        room = self._files_left() + OVERDRAFT
        for _ in range(min(room, self._per_turn())):
            try:
                accepted, _address = self._socket.accept()
            except OSError:
                # Either no connection is waiting, or the process has run out of descriptors. The event loop's
                # own server, which accepts from the same socket, deals with the second case.
                return
            task = self._loop.create_task(self._open(accepted))
            self._opening.add(task)
            task.add_done_callback(self._opening.discard)

    async def _open(self, accepted: socket.socket) -> None:
        try:
            accepted.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            await self._loop.connect_accepted_socket(self._new_protocol, accepted)
        except OSError:
            accepted.close()
