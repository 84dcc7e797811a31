"""Waits until an outdated data directory may be raised (`node/migration.py`), and raises it.

Meanwhile the process writes nothing. It answers `/livez`, so that no supervisor restarts it, and gives every
other request 503.
"""

import asyncio
import logging
import signal
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from datetime import UTC, datetime
from functools import partial
from random import Random
from typing import Final

from kvstore import levels
from kvstore.base.config import Config, config_hash
from kvstore.base.encoding.api import problem
from kvstore.base.http.messages import Request, Response
from kvstore.base.http.server import HttpServer
from kvstore.base.runtime import systemd
from kvstore.base.runtime.aio import wait_at_most
from kvstore.errors import NotReady
from kvstore.files import OsFiles
from kvstore.node import migration
from kvstore.node.boot import refusal
from kvstore.node.boot.founding import in_force
from kvstore.node.boot.identity import DataDirectory, peek
from kvstore.node.disk.tablets import explaining_disk_errors
from kvstore.node.features import Features
from kvstore.node.meta.address_book import load_addresses
from kvstore.node.meta.cluster_map import ClusterMap
from kvstore.node.meta.own_record import initial_map
from kvstore.node.peers.handshake import Addresses
from kvstore.node.peers.links import PeerLinks
from kvstore.server import certificates
from kvstore.server.listening import PLAIN_PATHS, bind, link_tls, port_tls
from kvstore.types import NodeId, machine_of
from kvstore.wire.peer import Hello

log = logging.getLogger(__name__)

ASK_AGAIN_S: Final = 0.5


async def migrate(config: Config, me: NodeId, data: str) -> bool:
    """Return True once the directory is at a level that this release runs at, or False after a stop signal.

    Raises: Fatal, if the directory cannot be used or a port cannot be opened."""
    files = OsFiles()
    with explaining_disk_errors(data):
        refusal.check(files, data, me)
        identity = peek(files, data, config.cluster, me, config.file)
        if identity is None or not migration.is_outdated(identity):
            return True
        directory = DataDirectory.open(files, data, config.cluster, me, config_file=config.file)
        try:
            log.warning("%s", migration.describe(identity, data))
            cluster_map = initial_map(config, in_force(config, identity)[0], files, directory, Features())
            if not await Waiting(config, directory, cluster_map).run():
                return False
            migration.raise_directory(files, directory, cluster_map)
        finally:
            directory.release()
    log.warning("data directory %s is raised to feature level %d", data, levels.OLDEST)
    return True


class Waiting:
    def __init__(self, config: Config, directory: DataDirectory, cluster_map: ClusterMap) -> None:
        identity, rng = directory.identity, Random()
        self._config = config
        self._me = me = identity.node
        self._map = cluster_map
        self._addresses = Addresses()
        load_addresses(self._addresses, identity, config)
        self._certificates = certificates.load(config, machine_of(me), lambda: datetime.now(UTC).timestamp())
        handshake = migration.WaitingHandshake(
            config.cluster,
            me,
            rng.getrandbits(63),
            config_hash(config),
            self._addresses,
            cluster_map.nodes.__contains__,
            cluster_map.has_removed,
            speaks_tls=config.tls.client is not None,
            member_at=cluster_map.member_at,
            locks_out=cluster_map.locks_out,
            cluster_id=identity.cluster_id,
            level=identity.level,
        )
        self._callers = handshake.callers
        self._links = PeerLinks(
            handshake,
            lambda node, lane, frame: None,
            rng,
            on_hello=lambda hello: None,
            on_link=lambda node, is_up: None,
            on_fatal=lambda error: None,
            tls=link_tls(config, self._certificates),
        )

    async def run(self) -> bool:
        """Return True when nothing stands in the way, or False after a stop signal."""
        stopping = asyncio.Event()
        for number in (signal.SIGTERM, signal.SIGINT):
            asyncio.get_running_loop().add_signal_handler(number, stopping.set)
        needs_majority, reported = not self._config.raises_without_majority, ""
        async with self._listening():
            while True:
                others = sorted({*self._map.running(), *self._callers} - {self._me})
                answers = dict(zip(others, await asyncio.gather(*map(self._ask, others)), strict=True))
                reasons = "; ".join(
                    migration.obstacles(self._me, self._map.revision, answers, needs_majority=needs_majority)
                )
                if stopping.is_set() or not reasons:
                    break
                if reasons != reported:
                    log.warning("the data directory is unchanged, and the node waits: %s", reasons)
                    systemd.report(f"waiting: {reasons}")
                    reported = reasons
                await wait_at_most(stopping, ASK_AGAIN_S)
        return not stopping.is_set()

    async def _ask(self, node: NodeId) -> Hello | str:
        """Try each address that is known for the node, in case it has moved."""
        rows = [self._addresses.get(node), self._map.nodes.get(node)]
        rows_in_file = [each for each in self._config.nodes if each.id == node]
        known = [each.peer for each in (*rows, *rows_in_file) if each]
        problems = []
        for address in dict.fromkeys(filter(None, (self._callers.get(node), *known))):
            if isinstance(answer := await self._links.ask_for_hello(node, address), Hello):
                return answer
            problems.append(answer)
        return ", ".join(problems) or "its address is not known"

    @asynccontextmanager
    async def _listening(self) -> AsyncIterator[None]:
        config, mine = self._config, self._config.node(self._me)
        http = HttpServer(_answer)
        listen = partial(http.start, tls=port_tls(config, self._certificates.client, PLAIN_PATHS))
        async with AsyncExitStack() as stack:
            stack.push_async_callback(http.stop, 0)
            stack.push_async_callback(self._links.close)
            await bind(mine, "client", mine.client, partial(listen, is_shared=config.is_supervised))
            await bind(mine, "peer", mine.peer, self._links.listen)
            async with self._links.dialling():
                yield


def _answer(request: Request) -> None:
    if request.target.partition("?")[0] == "/livez":
        request.respond(Response.json(200, {"status": "ok"}))
        return
    # The details are for administrators, and no user is known yet.
    detail = (
        f"member: this node raises its data directory to feature level {levels.OLDEST} once a majority of "
        "the nodes run its release, and none an older one. Its log says which nodes it waits for"
    )
    request.respond(Response(*problem(NotReady(detail, failed=["member"]))))
