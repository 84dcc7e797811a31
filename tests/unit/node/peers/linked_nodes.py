"""Nodes with real links between them."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from random import Random

from kvstore.base.runtime.protocols import Lane
from kvstore.base.tls.certificates import Certificate, PemFiles
from kvstore.node.peers.handshake import Addresses, Handshake
from kvstore.node.peers.links import LinkSettings, LinkTls, PeerLinks
from kvstore.types import NodeId
from kvstore.wire.peer import Hello
from tests.support.steady_clock import ignore_stalls

N1, N2, N3 = NodeId("n1"), NodeId("n2"), NodeId("n3")
QUICK = LinkSettings(retry_min_s=0.01, retry_max_s=0.05, hello_s=1.0)


class Node:
    """One end of the links; records all callbacks."""

    def __init__(
        self, node: NodeId, cluster: str = "demo", settings: LinkSettings = QUICK, epoch: int = 7
    ) -> None:
        self.node = node
        self.addresses = Addresses()
        self.addresses.announce(node, "127.0.0.1:0", "127.0.0.1:1")
        self.known: set[NodeId] = {N1, N2, N3}
        self.handshake = Handshake(
            cluster,
            node,
            epoch,
            b"hash",
            self.addresses,
            is_known=lambda other: other in self.known,
            is_removed=lambda other: False,
        )
        self.frames: list[tuple[NodeId, Lane, bytes]] = []
        self.hellos: list[Hello] = []
        self.failures: list[Exception] = []
        self.changes: list[tuple[NodeId, bool]] = []
        self.on_frame: Callable[[NodeId, Lane, bytes], None] = lambda *frame: self.frames.append(frame)
        self.links = PeerLinks(
            self.handshake,
            lambda *frame: self.on_frame(*frame),
            Random(1),
            settings,
            on_hello=self.hellos.append,
            on_link=lambda *change: self.changes.append(change),
            on_fatal=self.failures.append,
        )
        self.port = 0

    async def listen(self, port: int = 0) -> None:
        self.port = await self.links.listen("127.0.0.1", port)

    def knows(self, *others: Node) -> None:
        self.links.set_addresses({other.node: f"127.0.0.1:{other.port}" for other in others})


def speaking(node: NodeId, files: PemFiles, *, takes_plain: bool = False) -> Node:
    made = Node(node)
    certificate = Certificate(files, is_mutual=True)
    made.links._tls = LinkTls(lambda: certificate.shown, "demo", takes_plain)
    return made


@asynccontextmanager
async def running(*nodes: Node) -> AsyncIterator[None]:
    ignore_stalls()
    for node in nodes:
        if not node.port:
            await node.listen()
    for node in nodes:
        node.knows(*[other for other in nodes if other is not node])
    async with asyncio.TaskGroup() as group:
        tasks = [group.create_task(node.links.run()) for node in nodes]
        try:
            yield
        finally:
            for task in tasks:
                task.cancel()
    for node in nodes:
        await node.links.close()
