"""A listener on uvloop accepts a whole backlog in a few turns."""

import asyncio
import socket
from contextlib import ExitStack
from itertools import pairwise

import pytest
import uvloop

from kvstore.base.tcp.connection import Connection
from kvstore.base.tcp.listener import Listener, ListenerLimits
from kvstore.base.tcp.stages import Stages


class _Silent(Connection):
    is_idle = True

    def end_idle(self) -> None:
        self.abort()


class _Port(Listener):
    def _new_connection(self) -> Connection:
        return _Silent(self)


@pytest.mark.parametrize("turns_before_stop", [1, 2, 3, 10])
def test_a_backlog_takes_few_turns_and_a_stop_at_any_of_them_leaves_nothing(turns_before_stop: int) -> None:
    async def scenario() -> None:
        port = _Port(ListenerLimits())
        await port.start("127.0.0.1", 0)
        [address] = port.addresses
        with ExitStack() as clients:
            for _ in range(100):
                clients.enter_context(socket.create_connection(address))
            for _ in range(turns_before_stop):
                await asyncio.sleep(0)
            assert turns_before_stop < 10 or port.connection_count == 100
            await port.stop(grace_s=0)
            assert port.connection_count == 0
            assert asyncio.all_tasks() == {asyncio.current_task()}
        with pytest.raises(ConnectionRefusedError):
            socket.create_connection(address)

    uvloop.run(scenario())


def test_a_port_with_stages_accepts_fewer_in_a_turn() -> None:
    async def scenario() -> None:
        port = _Port(ListenerLimits(), Stages(asyncio.get_running_loop()))
        await port.start("127.0.0.1", 0)
        with ExitStack() as clients:
            for _ in range(200):
                clients.enter_context(socket.create_connection(port.addresses[0]))
            counts = [0]
            while counts[-1] < 200:
                await asyncio.sleep(0)
                counts.append(port.connection_count)
            await port.stop(grace_s=0)
        assert max(after - before for before, after in pairwise(counts)) <= 128 + 1  # uvloop accepts one

    uvloop.run(scenario())
