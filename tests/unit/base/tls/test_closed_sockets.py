"""The socket under a TLS connection closes while there is data to write.

A node stops on any unexpected error, so the resulting errors must be handled.
"""

import asyncio
import errno
from contextlib import asynccontextmanager
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from kvstore.base.tls.certificates import Certificate, client_context
from kvstore.base.tls.transport import ServerTransport
from kvstore.server.process import Server
from tests.support.certificates import Certificates

uvloop = pytest.importorskip("uvloop")


class Greeted(asyncio.Protocol):
    def __init__(self):
        self.done = asyncio.Event()

    def data_received(self, data):
        self.done.set()


@asynccontextmanager
async def connected(directory):
    """The dialling side's socket, the loop's TLS over it, and the accepting side."""
    made, loop, greeted = Certificates(directory), asyncio.get_running_loop(), Greeted()
    accepting = ServerTransport(greeted, Certificate(made.node("n1")).accepting())
    listener = await loop.create_server(lambda: accepting, "127.0.0.1", 0)
    socket, protocol = await loop.create_connection(asyncio.Protocol, *listener.sockets[0].getsockname())
    dialling = await loop.start_tls(socket, protocol, client_context(made.ca), server_hostname="localhost")
    dialling.write(b"hello")
    await greeted.done.wait()
    try:
        yield socket, dialling, accepting
    finally:
        dialling.abort()
        accepting.abort()
        listener.close()


def test_a_dialled_link_that_breaks_does_not_stop_the_node(tmp_path):
    async def run():
        loop, reported, fatal = asyncio.get_running_loop(), [], []
        loop.set_exception_handler(lambda _, context: reported.append(context))
        async with connected(tmp_path) as (socket, dialling, _):
            socket.set_protocol(asyncio.Protocol())  # the TLS layer does not learn of the close yet
            socket.abort()
            await asyncio.sleep(0)
            dialling.write(b"late")
            await asyncio.sleep(0)
        assert reported
        own = RuntimeError("a fault of ours")
        for context in [*reported, {"exception": own}]:
            Server._on_loop_error(SimpleNamespace(_on_fatal=fatal.append), loop, context)
        assert fatal == [own]

    uvloop.run(run())


@pytest.mark.parametrize("ending", ["close", "write_eof"])
def test_an_accepted_connection_that_has_closed_can_still_be_ended(tmp_path, ending):
    async def run():
        async with connected(tmp_path) as (_, _, accepting):
            accepting.abort()
            await asyncio.sleep(0)
            getattr(accepting, ending)()
            assert accepting.is_closing()

    uvloop.run(run())


def test_a_failed_handshake_of_a_peer_that_has_gone_only_ends_its_connection(tmp_path):
    socket = Mock(is_closing=lambda: False, write_eof=Mock(side_effect=OSError(errno.ENOTCONN, "")))
    accepting = ServerTransport(Greeted(), Certificate(Certificates(tmp_path).node("n1")).accepting())
    accepting.connection_made(socket)
    accepting.data_received(b"\x16\x03\x01\x00\x05hello")
    socket.abort.assert_called_once()
