"""Whole nodes of the simulator behind real HTTP servers on loopback, for tests of the clients, the apps, the
gateway and kvctl.

Everything from the socket to the state machine is the code that ships. The disks and the links between the
nodes are simulated, and the simulator's clock follows real time. One thread runs all nodes and servers.
`interception.py` has the hooks that inject faults.
"""

import asyncio
import json
import ssl
import threading
import time
from collections.abc import Callable, Collection, Coroutine, Mapping
from concurrent.futures import Future
from functools import partial
from itertools import cycle
from typing import Any

import msgpack
from msgspec.structs import replace

from kvstore.base.http.messages import Request, Response
from kvstore.base.http.server import HttpLimits, HttpServer
from kvstore.base.tcp.listener import TlsPort
from kvstore.client import Item
from kvstore.placement import ShardMap
from kvstore.ports.http.dispatch import Api
from kvstore.store import commands
from kvstore.types import META_SHARD, NodeId, ShardId
from tests.sim.world.cluster import SimCluster
from tests.sim.world.world import World
from tests.support.interception import Answer, Drop, Interceptor, Seen, problem

__all__ = ["SHARDS", "Answer", "Drop", "LiveCluster", "Seen", "change_before_put", "problem"]


SHARDS = 4
HOP_S = 1e-6
"""Simulated time that a frame between nodes or a write to disk takes."""
SOON_S = 2e-4
"""Events that are due within this time run at once, so that a request costs no timer."""
PLAYED_S_MAX = 15.0
"""The longest `advance` during which all timers of the nodes run."""
AFTER_JUMP_S = 0.2
"""In a longer one the clocks jump, and the timers run only for this last part."""


class LiveCluster(Interceptor):
    """`with LiveCluster(3) as cluster: Client(*cluster.endpoints)`.

    Every node holds every shard, and the nodes lead the shards in turn. With a `replication`, the cluster
    places replicas and leaders itself. With `tls`, all nodes speak TLS except those of `plain`.
    """

    def __init__(
        self,
        node_count: int = 1,
        tls: ssl.SSLContext | None = None,
        *,
        plain: Collection[str] = (),
        replication: int | None = None,
        seed: int = 1,
        **sections: Any,
    ) -> None:
        """`sections` replace those of the configuration: `placement=PlacementSettings()`."""
        super().__init__(self._wake)
        self.map = ShardMap(SHARDS)
        self.names = [NodeId(f"n{number + 1}") for number in range(node_count)]
        self.addresses: dict[str, str] = {}
        self._tls = {name: tls for name in self.names if tls is not None and name not in plain}
        self._leads_in_turn = replication is None
        self._sections = {"replication": replication or node_count, **sections}
        self._world = World(seed=seed)
        self._sim = SimCluster(self._world, node_count, SHARDS, replication=1)
        self._servers: dict[str, HttpServer] = {}
        self._origin_s: float | None = None
        """The real time at which the simulator's clock was 0; None while the clock is stopped."""
        self._timer: asyncio.TimerHandle | None = None
        self._loop = asyncio.new_event_loop()
        self._loop.set_exception_handler(self._record_failure)
        self._thread = threading.Thread(target=self._loop.run_forever, daemon=True)

    def __enter__(self) -> LiveCluster:
        self._thread.start()
        self._await(self._start())
        return self

    def __exit__(self, *_: object) -> None:
        # Hooks that are still running may fail once the nodes are gone.
        failures = self.failures.copy()
        self.stop()
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()
        self._loop.close()
        if failures:
            raise failures[0]

    # ---- looking ---------------------------------------------------------------------------------

    @property
    def endpoints(self) -> list[str]:
        """With TLS, only the nodes that speak it."""
        return [f"https://{self.addresses[name]}" for name in self._tls] or list(self.addresses.values())

    @property
    def now(self) -> float:
        """The simulator's time."""
        return self._world.now

    @property
    def leaders(self) -> list[str | None]:
        return self._call(lambda: [self._leader_of(shard) for shard in self.map.shards])

    @property
    def keys(self) -> dict[bytes, Item]:
        """A copy of all keys, in order."""
        target = "/v1/kv?limit=1000&with_ttl=1"
        pages = [self.ask("GET", target)]
        while cursor := pages[-1]["next"]:
            pages.append(self.ask("GET", f"{target}&cursor={cursor}"))
        return {row["key"]: _item_of(**row) for page in pages for row in page["items"]}

    @property
    def limit_requests(self) -> list[Seen]:
        return self.requests("POST", "/v1/limits/")

    def waiting_takes(self) -> int:
        return sum(each.api.service.queue_lines.waiting_count for each in self._sim.processes.values())

    def key_of_shard(self, shard: int, name: str = "key") -> bytes:
        keys = (f"{name}{number}".encode() for number in range(1000))
        return next(key for key in keys if self.map.shard_of(key) == shard)

    # ---- acting ----------------------------------------------------------------------------------

    def exchange(self, node: str, method: str, target: str, headers: dict[str, str], body: bytes) -> Response:
        """Ask a node without a socket. The request passes no hook and is not recorded."""

        def exchange() -> Response:
            responses: list[Any] = []
            self._sim.request(NodeId(node), method, target, headers, body, responses.append)
            self._run_until(lambda: responses)
            return responses[0]

        return self._call(exchange)

    def ask(self, method: str, target: str, content: Any = None) -> Any:
        """Return the content of the successful answer to an `exchange` with the first running node."""
        headers = {"Accept": "application/msgpack", "Content-Type": "application/json"}
        body = b"" if content is None else json.dumps(content).encode()
        response = self.exchange(next(iter(self._servers)), method, target, headers, body)
        assert response.status < 300, response
        is_packed = "msgpack" in response.headers["Content-Type"]
        return (msgpack.unpackb if is_packed else json.loads)(response.body)

    def fill(self, values: Mapping[bytes, bytes]) -> None:
        """Write keys below the API, which is quick and also stores what the API would refuse."""

        def write(shard: ShardId) -> None:
            puts = [commands.put(*pair) for pair in values.items() if self.map.shard_of(pair[0]) == shard]
            if puts:
                process, errors = self._sim.leader_of(shard), []
                command, deadline = commands.encode(None, puts), process.runtime.now() + 5
                process.node.router.write_then(shard, command, False, deadline, lambda _, e: errors.append(e))
                self._run_until(lambda: errors)
                assert errors == [None]

        for shard in self.map.shards:
            self._call(partial(write, shard))

    def put_policy(self, name: str, policy: dict[str, Any]) -> None:
        self.ask("PUT", f"/v1/limits/policies/{name}", policy)

    def transfer(self, shard: int, to: str) -> None:
        """Return when all nodes know that `to` leads the shard."""
        self._call(lambda: self._transfer({ShardId(shard): to}))

    def stop(self, *names: str) -> None:
        """Kill these nodes, or all. Their ports refuse connections."""

        async def stop() -> None:
            for name in names or list(self._servers):
                self._sim.kill(NodeId(name), power_loss=False)
                await self._servers.pop(name).stop(grace_s=0)

        self._await(stop())

    def close_connections(self) -> None:
        """Close the open connections of all clients, as a server does with idle ones."""

        async def close() -> None:
            for server in self._servers.values():
                for connection in tuple(server._connections):
                    connection.abort()
            await asyncio.sleep(0)

        self._await(close())

    def stop_clock(self) -> None:
        """From now on, time passes for the nodes only by `advance`, and by microseconds with each request."""
        self._call(lambda: setattr(self, "_origin_s", None))

    def advance(self, seconds: float) -> None:
        """Let this time pass for the nodes at once."""

        def advance() -> None:
            played_s = seconds if seconds <= PLAYED_S_MAX else AFTER_JUMP_S
            for process in self._sim.processes.values():
                process.runtime.offset += seconds - played_s
                for replica in process.replicas():
                    replica.outages.clear(process.runtime.now() + played_s)  # A jump looks like a stall.
            self._world.run_until(self._world.now + played_s)

        self._call(advance)

    # ---- the thread of the nodes -----------------------------------------------------------------

    def _await[T](self, work: Coroutine[Any, Any, T]) -> T:
        return asyncio.run_coroutine_threadsafe(work, self._loop).result()

    def _call[T](self, work: Callable[[], T]) -> T:
        """Run `work` on the thread of the nodes. It may run the simulator ahead of real time."""
        outcome: Future[T] = Future()

        def run() -> None:
            self._run_due()
            try:
                outcome.set_result(work())
            except Exception as error:  # noqa: BLE001 - raised in the caller's thread
                outcome.set_exception(error)
            if self._origin_s is not None:
                self._origin_s = min(self._origin_s, time.monotonic() - self._world.now)
            self._run_due()

        self._loop.call_soon_threadsafe(run)
        return outcome.result()

    def _now(self) -> float:
        """The simulator's time that corresponds to the present."""
        return self._world.now if self._origin_s is None else time.monotonic() - self._origin_s

    def _wake(self) -> None:
        self._loop.call_soon(self._run_due)

    def _run_due(self) -> None:
        """Run the simulator up to the present, and set a timer for its next event."""
        world = self._world
        world.run_until(self._now())
        while world.next_at <= world.now + SOON_S:
            world.run_until(world.next_at)
        if self._timer is not None:
            self._timer.cancel()
        if self._origin_s is not None and self._sim.processes:
            self._timer = self._loop.call_at(self._origin_s + world.next_at, self._run_due)

    def _run_until(self, condition: Callable[[], object]) -> None:
        assert self._world.run_while(lambda: not condition(), limit_s=30, every_s=SOON_S)

    def _record_failure(self, _: object, context: dict[str, Any]) -> None:
        self.failures.append(context.get("exception") or AssertionError(context["message"]))

    # ---- starting --------------------------------------------------------------------------------

    async def _start(self) -> None:
        sim = self._sim
        for name in self.names:
            await self._listen(name)
        nodes = tuple(replace(node, client=self.addresses[node.id]) for node in sim.config.nodes)
        sim.config = replace(sim.config, nodes=nodes, **self._sections)
        sim.network.faults.delay_low = sim.network.faults.delay_high = HOP_S
        sim.on_exit = lambda process, error: self.failures.append(error)
        for name in self.names:
            sim.machines[name].disk.low = sim.machines[name].disk.high = HOP_S
            self._start_node(name)
        self._world.run_while(lambda: not self._is_serving(), limit_s=30, every_s=0.05)
        if self._leads_in_turn:
            self._transfer(dict(zip(self.map.shards, cycle(self.names))))
        for process in sim.processes.values():
            process.node.address_book.tls_speakers.update(self._tls)
        self._origin_s = time.monotonic() - self._world.now
        self._run_due()

    async def _listen(self, name: NodeId) -> None:
        def api() -> Api:
            return self._sim.processes[name].api

        server = self._servers[name] = HttpServer(
            partial(self._receive, name),
            HttpLimits(close_wait_s=0),
            body_limit=lambda *asked: api().body_limit(*asked),
            refusal=lambda *refused: api().refusal(*refused),
        )
        tls = TlsPort(lambda: self._tls[name]) if name in self._tls else None
        await server.start("127.0.0.1", 0, tls=tls)
        self.addresses[name] = f"127.0.0.1:{server.addresses[0][1]}"

    def _start_node(self, name: NodeId) -> None:
        self._sim.start(name)
        # The requests inside a `POST /v1/requests` enter by `api.handle`, and must pass the hooks too.
        api: Any = self._sim.processes[name].api
        handle, hooked = api.handle, partial(self._receive, name)
        api.handle = lambda request: (handle if request.may_stream else hooked)(request)

    def _receive(self, name: NodeId, request: Request) -> None:
        self.intercept(name, request, partial(self._handle, name))

    def _handle(self, name: NodeId, request: Request) -> None:
        process = self._sim.processes.get(name)
        if process is not None:
            self._world.at(self._now(), process.runtime.call_soon, Api.handle, process.api, request)
            self._wake()

    def _is_serving(self) -> bool:
        nodes = [process.node for process in self._sim.processes.values()]
        shards = (*self.map.shards, META_SHARD)
        return all(node.access.is_known and all(map(node.router.leader_node, shards)) for node in nodes)

    def _leader_of(self, shard: ShardId) -> str | None:
        leader = self._sim.leader_of(shard)
        return None if leader is None else leader.name

    def _transfer(self, leaders: Mapping[ShardId, str]) -> None:
        nodes = [process.node for process in self._sim.processes.values()]
        for shard, to in leaders.items():
            if self._leader_of(shard) != to:
                nodes[0].transfers.ask(shard, NodeId(to))
        self._run_until(
            lambda: all(
                node.router.leader_node(shard) == to for node in nodes for shard, to in leaders.items()
            )
        )


def change_before_put(cluster: LiveCluster, target: str, content: Any) -> None:
    """Let another program write `content` just before the next PUT to `target` arrives."""

    def before(seen: Seen) -> None:
        if (seen.method, seen.target) == ("PUT", target):
            cluster.before = None
            cluster.ask("PUT", target, content)

    cluster.before = before


def _item_of(ttl_ms: int | None = None, **fields: Any) -> Item:
    return Item(**fields, ttl_s=None if ttl_ms is None else ttl_ms / 1000)
