"""What all connections of one process to its backends share."""

import asyncio

from kvstore.base.tcp.stages import Stages
from kvstore.client.aio.listening import ListeningClock
from kvstore.gateway.backends.files import FileBudget
from kvstore.gateway.backends.names import Names


class Resources:
    def __init__(
        self, loop: asyncio.AbstractEventLoop, files: FileBudget | None = None, names: Names | None = None
    ) -> None:
        self.stages = Stages(loop)
        self.files = files or FileBudget()
        self.names = names or Names(loop)
        self.clock = ListeningClock(loop)
        """Measures the backends' timeouts. A burst can keep the loop from its sockets for longer than one."""
