"""A simulated cluster without random faults: the test decides what happens and when. `scenario.py` is the
random counterpart.

Everything but the network, the disks and the clocks is production code. `ask` sends a request and runs the
world until the answer arrives; `send` returns at once.
"""

from collections.abc import Callable, Iterable
from itertools import count
from random import Random
from typing import Any

import msgspec

from kvstore.base.config import Config
from kvstore.base.http.messages import Request, Response
from kvstore.errors import Fatal
from kvstore.node.boot.identity import Removed
from kvstore.node.features import SUPPORTED
from kvstore.node.replication.replica import Replica
from kvstore.raft.messages import Message
from kvstore.types import NodeId, ShardId
from kvstore.wire import peer
from tests.sim.checks.invariants import ClusterInvariants
from tests.sim.stages.splits import request_change, unfinished_splits
from tests.sim.world.cluster import Process, SimCluster
from tests.sim.world.world import World
from tests.support.sim_files import Crashed

N1, N2, N3 = NodeId("n1"), NodeId("n2"), NodeId("n3")
SHARD = ShardId(0)

STOP_S = 0.5
SPLIT_S = 60.0

type Edit = Callable[[Config], Config]


class Worst(Random):
    """The worst crash: no thread takes another step, and no unsynced data survives."""

    def choice(self, seq: Any) -> Any:
        return seq[0]

    def randint(self, a: int, b: int) -> int:
        return a


class Tear(Random):
    """A crash between each thread's write and its sync, which about half of the sectors survive."""

    def choice(self, seq: Any) -> Any:
        return next(each for each in seq if each in (1, 0.5))


class Pending:
    """The future answer to a request. If `is_done` and `response` is None, the node was down."""

    def __init__(self) -> None:
        self.is_done = False
        self.response: Response | None = None
        self.request: Request | None = None

    def settle(self, response: Response | None) -> None:
        self.is_done, self.response = True, response

    @property
    def status(self) -> int:
        """The HTTP status; 0 if there is no answer yet, or the node was down."""
        return self.response.status if self.response is not None else 0


class Script:
    """A scripted cluster. Odd seeds sync small batches on the loop, even seeds in the log's thread."""

    def __init__(
        self,
        *,
        seed: int = 2,
        nodes: int = 3,
        shards: int = 1,
        edit: Edit = lambda config: config,
        replication: int = 3,
        level: int = SUPPORTED,
    ) -> None:
        self.world = World(seed)
        self.cluster = SimCluster(self.world, nodes, shards, replication=min(replication, nodes))
        self.cluster.config = edit(self.cluster.config)
        self.cluster.on_exit = self._on_exit
        for machine in self.cluster.machines.values():
            machine.supported = level
        self.network = self.cluster.network
        self.exits: list[tuple[NodeId, BaseException]] = []
        """Nodes that stopped by themselves."""
        self.violations: list[str] = []
        self.invariants = ClusterInvariants(self.cluster, self.violations)
        self.world.after_event = self.invariants.after_event

    def _on_exit(self, process: Process, error: BaseException) -> None:
        self.exits.append((process.name, error))
        # A removed node stops gracefully, after it has answered its pending requests.
        self.world.after(STOP_S if isinstance(error, Removed) else 0.0, self._end, process)

    def _end(self, process: Process) -> None:
        if self.cluster.processes.get(process.name) is process:
            self.cluster.kill(process.name, power_loss=False)

    # ---- time ------------------------------------------------------------------------------------

    def run(self, seconds: float) -> None:
        self.world.run_until(self.world.now + seconds)

    def run_until(self, condition: Callable[[], bool], limit_s: float, what: str) -> None:
        assert self.world.run_while(lambda: not condition(), limit_s), f"not within {limit_s} s: {what}"

    # ---- processes -------------------------------------------------------------------------------

    def start(self, *names: NodeId) -> None:
        """Start nodes, by default all, and wait until every shard has a leader."""
        for name in names or self.cluster.config.node_ids():
            self.cluster.start(name)
        self.run_until(self.cluster.has_all_leaders, 15.0, "every shard has a leader")

    def join(self, name: NodeId, via: NodeId = N1) -> int:
        """Add a node to the running cluster; the status of the answer."""
        statuses: list[int] = []
        self.cluster.join(name, via, statuses.append)
        self.run_until(lambda: bool(statuses), 7.0, f"{name} is admitted or refused")
        return statuses[0]

    def kill(self, *names: NodeId) -> None:
        """Kill processes. Their writes survive, even if unsynced."""
        for name in names:
            self.cluster.kill(name, power_loss=False)

    def cut_power(self, *names: NodeId, fate: Random | None = None) -> None:
        """Cut the power of nodes. Only synced data survives, unless `fate` decides otherwise."""
        for name in names:
            self.cluster.kill(name, power_loss=True, fate=fate or Worst())

    def restart(self, *names: NodeId) -> None:
        for name in names:
            self.cluster.start(name)

    def try_to_start(self, name: NodeId) -> BaseException | None:
        """Start a node, and return the error if it refuses to start."""
        try:
            self.cluster.start(name)
        except (Fatal, OSError) as error:
            self.cluster.machines[name].files.kill()
            return error
        return None

    def crash_at_step(self, name: NodeId, step: int, path_part: str = "") -> list[str]:
        """Cut a node's power after `step` more changes to paths that contain `path_part`. The returned list
        receives the change that the crash prevented."""
        files, missed = self.cluster.machines[name].files, []
        steps_left = step

        def on_step(kind: str, path: str) -> None:
            nonlocal steps_left
            if path_part in path:
                steps_left -= 1
                if steps_left < 0:
                    missed.append(f"{kind} {path}")
                    raise Crashed

        files.on_step = on_step
        return missed

    def start_until_crash(self, name: NodeId) -> None:
        """Start a node that may lose power during its start."""
        try:
            self.cluster.start(name)
        except Crashed:
            self.cluster.processes.pop(name, None)
            self.network.leave(name)
            self.cluster.machines[name].files.crash(self.world.rng)

    def run_through_crashes(self, seconds: float) -> None:
        """Like `run`, but handles the power cuts that `crash_at_step` has arranged."""
        end = self.world.now + seconds
        while self.world.now < end:
            try:
                self.world.run_until(end)
            except Crashed:
                self._cut_power_of_the_crashed()

    def _cut_power_of_the_crashed(self) -> None:
        for name, machine in self.cluster.machines.items():
            if machine.files.on_step is not None and name in self.cluster.processes:
                self.cluster.kill(name, power_loss=True)

    def process(self, name: NodeId) -> Process:
        return self.cluster.processes[name]

    def replica(self, name: NodeId, shard: int = 0) -> Replica:
        return self.process(name).node.host.replicas[ShardId(shard)]

    def damaged(self) -> dict[NodeId, dict[ShardId, str]]:
        found = {name: process.node.host.damaged for name, process in self.cluster.processes.items()}
        return {name: shards for name, shards in found.items() if shards}

    # ---- leaders ---------------------------------------------------------------------------------

    def leader(self, shard: int = 0) -> NodeId | None:
        process = self.cluster.leader_of(ShardId(shard))
        return None if process is None else process.name

    def lead(self, name: NodeId, *shards: int) -> None:
        """Make `name` the leader of the shards (by default 0), and let it settle."""
        for shard in shards or (0,):
            self.run_until(lambda shard=shard: self.leader(shard) is not None, 15.0, "a leader")  # type: ignore[misc]
            if self.leader(shard) != name:
                self.process(self.leader(shard) or name).node.transfers.ask(ShardId(shard), name)
            self.run_until(lambda shard=shard: self._is_settled(name, shard), 5.0, f"{name} leads")  # type: ignore[misc]
        self.run(0.3)

    def _is_settled(self, name: NodeId, shard: int) -> bool:
        return self.leader(shard) == name and self.replica(name, shard).core.has_committed_in_term

    # ---- splits and replication ------------------------------------------------------------------

    def split(self, shards: int, via: NodeId = N1) -> None:
        """Split until there are `shards` shards, and wait until all parents are gone."""
        self.set_cluster(via, shards=shards)
        self.wait_for_splits(shards)

    def set_cluster(self, via: NodeId = N1, **change: object) -> None:
        """`kvctl cluster set`, with `shards`, `replication` or `force`. Returns once it is accepted."""
        pending = Pending()
        request_change(self.cluster, via, change, pending.settle)
        self.run_until(lambda: pending.is_done, 7.0, f"{change} is answered")
        assert 200 <= pending.status < 300, pending.response

    def wait_for_seal(self, shard: int = 0, limit_s: float = SPLIT_S) -> None:
        """Run until the event in which the first node learns that the shard is sealed."""
        self.run_until(lambda: self.cluster.shard_map.sealed > shard, limit_s, f"shard {shard} is sealed")

    def wait_for_splits(self, shards: int, limit_s: float = SPLIT_S) -> None:
        """Run until there are `shards` shards with leaders, and the running nodes hold no parent."""
        self.world.run_while(lambda: bool(unfinished_splits(self.cluster, shards)), limit_s, 0.02)
        assert not (unfinished := unfinished_splits(self.cluster, shards)), unfinished

    # ---- the network -----------------------------------------------------------------------------

    def cut(self, source: NodeId, *targets: NodeId) -> None:
        """Drop all frames from `source` to the targets."""
        self.network.cut |= {(source, target) for target in targets}

    def part(self, name: NodeId, *others: NodeId) -> None:
        """Cut both directions between `name` and the others, by default all."""
        for other in others or [each for each in self.cluster.machines if each != name]:
            self.cut(name, other)
            self.cut(other, name)

    def mend(self) -> None:
        self.network.cut.clear()
        self.network.sift = None

    def sift(self, allows: Callable[[NodeId, NodeId, Message], bool]) -> None:
        """Drop each Raft message for which `allows(source, target, message)` is false."""
        self.edit(lambda source, target, message: message if allows(source, target, message) else None)

    def edit(self, change: Callable[[NodeId, NodeId, Message], Message | None]) -> None:
        """Rewrite Raft messages in flight. If `change` returns None, the message is lost."""

        def changed(source: NodeId, target: NodeId, message: peer.PeerMessage) -> peer.PeerMessage | None:
            if not isinstance(message, peer.RaftMessages):
                return message
            passed = [change(source, target, each) for each in message.messages]
            kept = tuple(each for each in passed if each is not None)
            told = {"promise_ms": message.promise_ms, "apply_delay_ms": message.apply_delay_ms}
            return peer.RaftMessages(message.shard, kept, **told) if kept else None

        self.network.sift = changed

    # ---- clients ---------------------------------------------------------------------------------

    def send(
        self, name: NodeId, method: str, target: str, body: bytes = b"", headers: dict[str, str] | None = None
    ) -> Pending:
        pending = Pending()
        pending.request = self.cluster.request(name, method, target, headers or {}, body, pending.settle)
        return pending

    def ask(
        self, name: NodeId, method: str, target: str, body: bytes = b"", headers: dict[str, str] | None = None
    ) -> Response:
        pending = self.send(name, method, target, body, headers)
        self.run_until(lambda: pending.is_done, 7.0, f"{method} {target} is answered")
        assert pending.response is not None, f"{name} is down"
        return pending.response

    def put(self, name: NodeId, key: str, value: str, **headers: str) -> Response:
        return self.ask(name, "PUT", f"/v1/kv/{key}", value.encode(), _header_names(headers))

    def get(self, name: NodeId, key: str, consistency: str = "linearizable", **headers: str) -> Response:
        """Get a key. Keyword arguments become headers, with `_` replaced by `-`."""
        return self.ask(name, "GET", f"/v1/kv/{key}?consistency={consistency}", b"", _header_names(headers))

    def value(self, name: NodeId, key: str, consistency: str = "linearizable") -> str | None:
        """The key's value, or None if it is absent. Fails on any error response."""
        response = self.get(name, key, consistency)
        assert response.status in (200, 404), f"read of {key} at {name}: {response}"
        return response.body.decode() if response.status == 200 else None

    def values(self, name: NodeId, keys: Iterable[str]) -> dict[str, str | None]:
        return {key: self.value(name, key) for key in keys}

    def fill(self, name: NodeId, count: int, prefix: str = "k", value: str = "v") -> dict[str, str]:
        """Write `count` keys, and return them with their values."""
        written = {}
        for number in range(count):
            key = f"{prefix}{number}"
            response = self.put(name, key, f"{value}{number}")
            assert response.status in (200, 201), f"write of {key} at {name}: {response}"
            written[key] = f"{value}{number}"
        return written

    # ---- the verdict -----------------------------------------------------------------------------

    def check(self) -> None:
        """Assert that no invariant was violated and that all replicas agree."""
        assert not self.violations, self.violations
        for shard, states in self.cluster.state_hashes().items():
            by_index: dict[int, set[int]] = {}
            for applied, state_hash in states.values():
                by_index.setdefault(applied, set()).add(state_hash)
            assert all(len(hashes) == 1 for hashes in by_index.values()), f"shard {shard}: {states}"


def _header_names(headers: dict[str, str]) -> dict[str, str]:
    return {name.replace("_", "-"): value for name, value in headers.items()}


_numbers = count(1 << 50)


def unremembered(message: peer.PeerMessage) -> peer.PeerMessage:
    """A duplicate of a forwarded write that its receiver does not recognize, as after a restart or after
    thousands of other forwards."""
    assert isinstance(message, peer.ForwardWrite)
    return msgspec.structs.replace(message, id=next(_numbers))


def with_timeouts(**values: Any) -> Edit:
    """Settings of the section `timeouts`, for `Script(edit=...)`."""
    return lambda config: msgspec.structs.replace(
        config, timeouts=msgspec.structs.replace(config.timeouts, **values), has_lease_ms="lease_ms" in values
    )
