"""A cluster of real nodes on virtual time: the production code on a fake network, disk and clock.

Faked: `Runtime` (time, rng, threads), `Transport` (network), `Files` (disk). Real: HTTP handlers, service,
router, replica host, Raft, log, store with the memory engine, first boot, snapshots.
"""

import math
from base64 import b64decode
from collections import Counter
from collections.abc import Callable, Iterator
from functools import cache
from itertools import count
from random import Random
from typing import Any

import msgspec
from msgspec.structs import replace
from multidict import CIMultiDict, CIMultiDictProxy

from kvstore.base.config import Config, NodeConfig, config_hash, parse_config
from kvstore.base.http.messages import BodyStream, Request, Response
from kvstore.base.http.messages import Sink as RequestSink
from kvstore.base.runtime.protocols import Lane
from kvstore.node.boot.identity import DataDirectory
from kvstore.node.disk.maintenance import MaintenanceSettings
from kvstore.node.disk.trim import TrimSettings
from kvstore.node.features import SUPPORTED, Features
from kvstore.node.meta.joining import enter
from kvstore.node.node import Node
from kvstore.node.parts.resources import ProcessHooks
from kvstore.node.peers.handshake import Addresses
from kvstore.node.repair import offline
from kvstore.node.replication.replica import Replica
from kvstore.node.telemetry.raft_trace import Observe
from kvstore.placement.hashing import TOKEN_BITS, ShardMap, token_of
from kvstore.server.assembly import install
from kvstore.store.engine.interface import Engines
from kvstore.store.engine.memory import MemoryEngines
from kvstore.types import NodeId, ShardId
from kvstore.wire import peer
from kvstore.wire.peer import PeerProtocolError
from tests.sim.world.interpreter import SimInterpreter
from tests.sim.world.network import Link, Network, SimTransport
from tests.sim.world.world import DiskTimes, SimRuntime, World
from tests.support.sim_files import Crashed, SimFiles

DATA = "/data"


class Process:
    """One run of one node, from its start to its exit. Also called a *life* of the node."""

    def __init__(self, cluster: SimCluster, name: NodeId) -> None:
        self.name = name
        self.cluster = cluster
        machine = cluster.machines[name]
        config = machine.config or cluster.config
        machine.lives += 1
        self.life = f"{name}/{machine.lives}"
        """A unique name for this process. `id()` would not do: it may be reused after the process is gone."""
        rng = Random(f"{cluster.world.seed}/{name}/{machine.lives}")
        self.runtime = SimRuntime(cluster.world, name, rng, machine.disk, machine.clock_rate)
        self.runtime.offset = machine.clock_offset
        self.runtime.wall_offset_s = machine.wall_offset_s
        self.transport = SimTransport(cluster.network, name, self.runtime)
        self.runtime.on_run = self._on_run
        machine.files.on_datasync = lambda path: self.runtime.block("wal")
        self.failure: BaseException | None = None
        addresses = Addresses()
        hooks = ProcessHooks(
            on_fatal=self._on_fatal,
            on_member=lambda: None,
            on_addresses=self._look_again,
            link_problem=lambda node: None,
            certificate_warning=lambda: "",
            release_memory=lambda: None,
            observe=cluster.observe(name),
        )
        self._is_started = False
        self.node = Node(
            config,
            name,
            self.runtime,
            self.transport,
            machine.files,
            machine.data,
            machine.engines(),
            addresses,
            hooks,
            Features(machine.supported),
        )
        if cluster.maintenance is not None:
            self.node.maintenance._settings = cluster.maintenance
        self.node.trim.settings = cluster.trim
        self.touched: dict[ShardId, Replica] = {}
        """Replicas that may have changed since the invariant checker last cleared this dict."""
        self._note_touched()
        self.before_add: list[Callable[[Replica], None]] = []
        """Callbacks that inspect or prepare each replica before it is added to this node."""
        self._hook_adds()
        cluster.on_process(self)
        self._hook_roles()
        self._seeds = {NodeId(each.id): each.peer for each in config.nodes}
        self.place = self._seeds[name]
        self.hello = peer.Hello(
            peer.PROTOCOL,
            config.cluster,
            None,
            name,
            machine.lives,
            Lane.CONTROL,
            config_hash(config),
            addresses.announce(name, self.place, config.own_client or config.node(name).client),
        )
        # Only nodes can reach the simulated network, so peers need no authentication.
        self.node.access.check_peers = lambda: None  # type: ignore[method-assign]
        self.api, (self.etcd, self.redis) = install(self.node, config)
        self.redis.start_interpreter = lambda: SimInterpreter(self.runtime, lambda: cluster.lua_delay_s())
        self.etcd_port: Any = None
        """Made by the first call to it (`etcd_clients.py`)."""
        self.redis_port: Any = None
        """Made by the first connection to it (`redis_link.py`)."""

    def _note_touched(self) -> None:
        """Hook the three ways in which a replica changes: it is marked dirty, advanced, or changes role."""
        host, touched = self.node.host, self.touched
        mark_dirty, advance, watch_role = host.mark_dirty, host.advance, host._watch_role

        def marked(replica: Replica) -> None:
            touched[replica.shard] = replica
            mark_dirty(replica)

        def advanced(replica: Replica) -> None:
            touched[replica.shard] = replica
            advance(replica)

        def watched(replica: Replica) -> None:
            touched[replica.shard] = replica
            watch_role(replica)

        host.mark_dirty = marked  # type: ignore[method-assign]
        host.advance = advanced  # type: ignore[method-assign]
        host._watch_role = watched  # type: ignore[method-assign]

    def _hook_adds(self) -> None:
        add = self.node.host.add

        def added(replica: Replica) -> None:
            for prepare in self.before_add:
                prepare(replica)
            add(replica)

        self.node.host.add = added  # type: ignore[method-assign]

    def _hook_roles(self) -> None:
        hooks, world = self.node.host_hooks, self.cluster.world
        on_role_change = hooks.on_role_change

        def changed(replica: Replica) -> None:
            role = "follows" if replica.led_term is None else "leads"
            world.note(f"{self.name} {role} shard {replica.shard} in term {replica.core.term}")
            on_role_change(replica)

        hooks.on_role_change = changed

    def start(self) -> None:
        self.cluster.world.note(f"{self.name} starts")
        self.cluster.network.listen(self.name, self._on_frame)
        self._is_started = True
        self.node.start()
        for process in self.cluster.processes.values():
            if process is not self:
                self.dial(process)
                process.runtime.call_soon(process.dial, self)

    def dial(self, other: Process) -> None:
        """Connect to another node, if this node knows its current address."""
        link, heard = (self.name, other.name), self.node.address_book.address_of(other.name)
        is_found = other.place in (self._seeds.get(other.name), heard and heard.peer)
        is_closed = self.cluster.world.now < self.cluster.network.closed_until.get(link, 0.0)
        member_at = self.node.cluster_map.member_at(self.name)
        if is_closed or not is_found or other.node.cluster_map.locks_out(self.name, member_at):
            self.cluster.network.astray.add(link)
            return
        self.cluster.network.astray.discard(link)
        hello = replace(self.hello, cluster_id=self.node.boot.identity.cluster_id, member_at=member_at)
        other.runtime.call_soon(other.node.on_hello, hello)
        self.node.greet(other.name)

    def _look_again(self) -> None:
        for name, process in self.cluster.processes.items():
            if self._is_started and (self.name, name) in self.cluster.network.astray:
                self.dial(process)

    def _on_frame(self, source: NodeId, lane: Lane, frame: bytes) -> None:
        if not self.runtime.put_off(self._on_frame, source, lane, frame) and self.runtime.is_alive:
            self._on_run()
            try:
                self.node.host.on_frame(source, lane, frame)
            except PeerProtocolError:
                self.cluster.count("bad_frames")

    def _on_run(self) -> None:
        self.cluster.last_active = self

    def _on_fatal(self, error: BaseException) -> None:
        self.failure = error
        self.cluster.on_exit(self, error)

    @property
    def is_hung(self) -> bool:
        """Whether a request would get no answer within a second."""
        return self.runtime.paused_until > self.cluster.world.now + 1.0

    def replicas(self) -> Iterator[Replica]:
        yield from self.node.host.replicas.values()


class Probed:
    """The shard that the probers (`probers.py`) query intensely, and until when. `wake` starts them."""

    def __init__(self) -> None:
        self.shard = ShardId(0)
        self.until = 0.0
        self.wake: list[Callable[[], None]] = []


class Machine:
    """The state that outlives a process: the disk and the clock."""

    def __init__(self, files: SimFiles) -> None:
        self.files = files
        self.data = DATA
        self.config: Config | None = None
        """The configuration of a node that joined; founders use the cluster's."""
        self.engines: Callable[[], Engines] = lambda: MemoryEngines(self.files)
        self.on_death: Callable[[], None] = lambda: None
        self.disk = DiskTimes()
        self.supported = SUPPORTED
        """The highest feature level that the next process on this machine supports."""
        self.lives = 0
        self.clock_rate = 1.0
        self.clock_offset = 0.0
        self.wall_offset_s = 0.0
        """How wrong the wall clock of the next process on this machine is."""


class SimCluster:
    def __init__(
        self,
        world: World,
        nodes: int = 3,
        shards: int = 4,
        replication: int = 3,
        history_revisions: int = 100_000,
    ) -> None:
        self.world = world
        self.counts: dict[str, int] = {}
        self.clock_jumps: list[tuple[float, float]] = []
        """The time and the size in seconds of each forward jump of a node's clock."""
        self.network = Network(world, Random(f"{world.seed}/network"))
        # Every other seed syncs small batches on the loop.
        self.config = _config(nodes, shards, replication, world.seed % 2, history_revisions)
        self.machines = {
            node: Machine(SimFiles(Random(f"{world.seed}/disk/{node}").getrandbits(32)))
            for node in self.config.node_ids()
        }
        self.on_new_machine: Callable[[NodeId, Machine], None] = lambda name, machine: None
        self._disks: Counter[NodeId] = Counter()
        """How many machines have used each name, so that each gets a different disk seed."""
        self.joining: dict[NodeId, Machine] = {}
        """Machines that have not been admitted yet."""
        self.processes: dict[NodeId, Process] = {}
        self._shard_map = ShardMap(shards)
        self.more_nodes: list[NodeId] = []
        """Nodes that joined, and that clients and faults treat like the founders."""
        self.last_active: Process | None = None
        """The process whose code ran in the current event."""
        self.on_exit: Callable[[Process, BaseException], None] = lambda process, error: None
        self.on_process: Callable[[Process], None] = lambda process: None
        """Called with each new process before it starts."""
        self.maintenance: MaintenanceSettings | None = None
        """Maintenance settings that replace the defaults, to reach rare states sooner."""
        self.trim = TrimSettings()
        self.states: Counter[str] = Counter()
        """Rare states that were reached, see `coverage.py`."""
        self.think_s = 0.1
        """The longest pause of a client between two operations."""
        self.lull_until = 0.0
        """Clients send no requests until this time."""
        self.reads_only_until = 0.0
        """Clients only read until this time; those that need to write are idle."""
        self.patient_until = 0.0
        """Transaction clients use long timeouts for requests sent before this time."""
        self.singly_until = 0.0
        """Transaction clients read single keys instead of snapshots until this time."""
        self.hurry_until = 0.0
        """Clients send requests faster until this time, because a fault has just occurred."""
        self.thinking: dict[Callable[[], None], None] = {}
        """For each client that pauses between two operations, the function that ends the pause."""
        self.is_behind_balancer = False
        """Whether clients reach only the nodes that are ready, and all from one address."""
        self.lua_delay_s: Callable[[], float | None] = lambda: 0.0
        """See `SimInterpreter`."""
        self.probed = Probed()
        self.headers: dict[str, str] = {}
        """Default headers of every request."""
        self.observe: Callable[[NodeId], Observe] = lambda name: lambda shard: None
        """Creates the observers of Raft events for each process of a node."""

    def count(self, what: str, by: int = 1) -> None:
        self.counts[what] = self.counts.get(what, 0) + by

    def hurry(self, seconds: float) -> None:
        """End the clients' pauses, and shorten those of the next `seconds`."""
        self.hurry_until = max(self.hurry_until, self.world.now + seconds)
        for wake in self.thinking:
            self.world.after(0.0, wake)

    def probe(self, shard: ShardId, seconds: float) -> None:
        """Have the probers query a shard for the next `seconds`."""
        self.probed.shard = shard
        self.probed.until = max(self.probed.until, self.world.now + seconds)
        for wake in self.probed.wake:
            wake()

    # ---- processes -------------------------------------------------------------------------------

    def join(self, name: NodeId, via: NodeId, done: Callable[[int], None], zone: str = "") -> None:
        """Ask a member to admit a new machine, then start its node, like `kvstored --join`. `done` gets the
        status of the answer, or 0 if there was none."""
        machine = self.machines.get(name) or self.joining.get(name)
        if machine is None:
            self._disks[name] += 1
            disk = f"{self.world.seed}/disk/{name}/{self._disks[name]}"
            machine = Machine(SimFiles(Random(disk).getrandbits(32)))
            self.on_new_machine(name, machine)
        # Kill any earlier join attempt on this machine.
        machine.files.kill()
        machine.lives += 1
        self.joining[name], life = machine, machine.lives
        ip = f"10.0.1.{name.removeprefix('n')}"
        mine = NodeConfig(id=name, client=f"{ip}:7400", peer=f"{ip}:7500", host=f"host-of-{name}", zone=zone)
        directory = DataDirectory.open(machine.files, DATA, self.config.cluster, name, machine.supported)
        features = Features(machine.supported)
        said = {
            "id": name,
            "directory": directory.identity.directory.hex(),
            "client": mine.client,
            "peer": mine.peer,
            "host": mine.host,
            "zone": zone,
            "release": features.release,
            "feature_level": features.supported,
        }

        def answered(response: Response | None) -> None:
            if machine.lives != life:
                return
            if response is not None and response.status == 201:
                answer = msgspec.json.decode(response.body)
                saved = enter(machine.files, directory, mine, b64decode(answer["welcome"]))
                machine.config = msgspec.structs.replace(saved, insecure=self.config.insecure)
                self.machines[name] = self.joining.pop(name)
            directory.release()
            if machine.config is not None:
                self.start(name)
            done(0 if response is None else response.status)

        self.request(via, "POST", "/v1/nodes", {}, msgspec.json.encode(said), answered)

    def start(self, name: NodeId) -> Process:
        process = Process(self, name)
        self.processes[name] = process
        process.start()
        return process

    def start_all(self) -> None:
        for name in self.config.node_ids():
            self.start(name)

    def kill(self, name: NodeId, *, power_loss: bool, fate: Random | None = None) -> None:
        """Kill a process at this instant. A power loss also drops unsynced data. `fate` decides how far the
        threads had come, and which unsynced data survives."""
        self.world.note(f"{name} {'loses power' if power_loss else 'is killed'}")
        process = self.processes.pop(name)
        self._learn_shards(process)
        process.runtime.is_alive = False
        process.node.host.stop()
        self.network.leave(name)
        files = self.machines[name].files
        rng = fate or process.runtime.rng
        self._tear_work_in_progress(process, files, rng)
        self.machines[name].on_death()
        if power_loss:
            files.crash(rng)
        else:
            files.kill()

    def _tear_work_in_progress(self, process: Process, files: SimFiles, rng: Random) -> None:
        """Run the unfinished work of each thread for a random number of disk steps, from none to all."""
        steps_left = rng.choice((0, 1, 2, 3, 5, 8, 10_000))

        def one_step(_step: str, _path: str) -> None:
            nonlocal steps_left
            if steps_left == 0:
                raise Crashed
            steps_left -= 1

        files.on_step = one_step
        for _thread, work in process.runtime.in_progress:
            try:
                work()
            except Crashed, Exception:  # noqa: BLE001 - the process is dead, so its errors do not matter
                self.count("work_torn")
        files.on_step = None

    def reset_links(self, one: NodeId, other: NodeId, down_s: float) -> None:
        """Reset the connections between two nodes, as TCP does. Both dial again after `down_s`."""
        for link in ((one, other), (other, one)):
            self.network.reset(*link, down_s)
            self.world.after(down_s, self._dial, *link)

    def refuse(self, *links: Link) -> None:
        """Take links down until `admit`. Unlike a cut, their sources notice it."""
        for link in links:
            self.network.reset(*link, math.inf)

    def admit(self, *links: Link) -> None:
        """Open new connections on the links."""
        for link in links:
            self.network.reset(*link, 0.0)
            self._dial(*link)

    def _dial(self, source: NodeId, target: NodeId) -> None:
        if source in self.processes and target in self.processes:
            self.processes[source].runtime.call_soon(self.processes[source].dial, self.processes[target])

    def declare_lost(self, name: NodeId) -> None:
        """Declare the replicas that are missing from a stopped node's data directory lost, as an operator."""
        machine = self.machines[name]
        with offline.stopped_node(machine.files, DATA) as held:
            offline.give_up(machine.files, held, offline.missing(machine.files, machine.engines(), held))

    # ---- requests --------------------------------------------------------------------------------

    def request(
        self,
        name: NodeId,
        method: str,
        target: str,
        headers: dict[str, str],
        body: bytes,
        done: Callable[[Response | None], None],
        source: str = "10.0.0.9",
    ) -> Request | None:
        """Send a request to one node. Calls `done(None)` if the node is down."""
        process = self.processes.get(name)
        if process is None:
            done(None)
            return None
        sink = Sink(lambda response: process.runtime.when_done(done, response))
        headers = self.headers | headers
        request = Request(method, target, CIMultiDictProxy(CIMultiDict(headers)), body, source, sink)
        process.runtime.call_soon(process.api.handle, request)
        return request

    def open(
        self, process: Process, method: str, target: str, headers: dict[str, str], sink: RequestSink
    ) -> Request:
        """Send a request to one process, with a custom sink for a streamed answer."""
        headers = self.headers | headers
        request = Request(method, target, CIMultiDictProxy(CIMultiDict(headers)), b"", "10.0.0.9", sink)
        process.runtime.call_soon(process.api.handle, request)
        return request

    def behind_balancer(self, rng: Random) -> NodeId:
        """The node that a load balancer picks: a ready one, if there is any."""
        names = rng.sample(self.node_ids(), len(self.node_ids()))
        running = (self.processes[name] for name in names if name in self.processes)
        ready = (each.name for each in running if all(check.is_ok for check in each.node.health.readiness()))
        return next(ready, names[0])

    def hang_up(self, name: NodeId, request: Request | None) -> None:
        """The caller resets its connection."""

        def notice(request: Request) -> None:
            request.has_left = True
            if request.on_gone is not None:
                request.on_gone()

        process = self.processes.get(name)
        if process is not None and request is not None:
            process.runtime.call_soon(notice, request)

    # ---- looking inside --------------------------------------------------------------------------

    def links_to(self, name: NodeId) -> list[Link]:
        return [(other, name) for other in self.machines if other != name]

    def links_from(self, name: NodeId) -> list[Link]:
        return [(name, other) for other in self.machines if other != name]

    def node_ids(self) -> tuple[NodeId, ...]:
        """The nodes that clients use and faults hit."""
        return (*self.config.node_ids(), *self.more_nodes)

    def some_domain(self, rng: Random) -> list[NodeId]:
        """The nodes of a random zone or host, which fail together."""
        nodes = [(each.config or self.config).node(name) for name, each in self.machines.items()]
        chosen = rng.choice(nodes)
        if chosen.zone and rng.random() < 0.7:
            return [each.id for each in nodes if each.zone == chosen.zone]
        return [each.id for each in nodes if each.host == chosen.host]

    @property
    def shard_map(self) -> ShardMap:
        """The newest shard map that any node has known so far."""
        for process in self.processes.values():
            self._learn_shards(process)
        return self._shard_map

    def _learn_shards(self, process: Process) -> None:
        if process.node.shard_map.sealed > self._shard_map.sealed:
            self._shard_map = process.node.shard_map

    def shard_of(self, key: str) -> ShardId:
        return self.shard_map.shard_of(key.encode())

    def key_in(self, shard: int, prefix: str = "k") -> str:
        """The first key `prefix` + number in the range of a shard, which may be sealed or not yet created."""
        shard_map = self.shard_map
        start = shard_map.start_of(ShardId(shard))
        tokens = range(start, start + (1 << TOKEN_BITS - shard_map.bits_of(ShardId(shard))))
        return next(key for number in count() if token_of((key := f"{prefix}{number}").encode()) in tokens)

    def leader_of(self, shard: ShardId) -> Process | None:
        leaders = [
            process
            for process in self.processes.values()
            if shard in process.node.host.replicas and process.node.host.replicas[shard].led_term is not None
        ]
        return max(leaders, key=lambda process: process.node.host.replicas[shard].core.term, default=None)

    def has_all_leaders(self) -> bool:
        return all(self.leader_of(shard) is not None for shard in self.shard_map.shards)

    def state_hashes(self) -> dict[ShardId, dict[NodeId, tuple[int, int]]]:
        """(applied, hash) of every replica."""
        found: dict[ShardId, dict[NodeId, tuple[int, int]]] = {}
        for process in self.processes.values():
            for replica in process.replicas():
                found.setdefault(replica.shard, {})[process.name] = (
                    replica.machine.applied,
                    replica.machine.state_hash,
                )
        return found


class Sink:
    """Receives the answer to one request. A streamed answer is collected into one body."""

    def __init__(self, done: Callable[[Response | None], None]) -> None:
        self._done = done

    def answer(self, request: Request, response: Response) -> None:
        self._done(response)

    def open_stream(self, request: Request, response: Response) -> BodyStream:
        return GatheredStream(response, self._done)


class GatheredStream:
    is_open = True

    def __init__(self, response: Response, done: Callable[[Response | None], None]) -> None:
        self._response = response
        self._done = done
        self._pieces = [response.body]

    def write(self, piece: bytes) -> bool:
        self._pieces.append(piece)
        return True

    def on_drain(self, callback: Callable[[], None]) -> None:
        callback()

    def end(self) -> None:
        self._done(Response(self._response.status, self._response.head, b"".join(self._pieces)))


@cache
def _config(nodes: int, shards: int, replication: int, inline_sync_ms: int, history_revisions: int) -> Config:
    lines = [
        "cluster: sim",
        f"replication: {replication}",
        f"shards: {shards}",
        "virtual_nodes: 16",
        "insecure: true",
        f"history: {{revisions: {history_revisions}}}",
        "timeouts: {founding_s: 0}",
        "placement: {moves_max: 0}",
        f"storage: {{engine: memory, wal_segment_bytes: 65536, inline_sync_ms: {inline_sync_ms}}}",
        "nodes:",
    ]
    for number in range(1, nodes + 1):
        address = f"10.0.0.{number}"
        lines.append(
            f"  - {{id: n{number}, client: '{address}:7400', peer: '{address}:7500', host: h{number}}}"
        )
    return parse_config("\n".join(lines))
