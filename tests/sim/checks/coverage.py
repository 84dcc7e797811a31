"""Coverage of simulated runs: the rare states and faults that occurred, and the modules that are faked."""

from collections import Counter
from typing import TYPE_CHECKING

from kvstore.node.replication.calls import Call
from kvstore.node.replication.replica import Replica
from kvstore.raft import Core
from kvstore.raft.messages import Ready
from kvstore.raft.role import Role
from kvstore.types import ReplicaId, ShardId, Term
from kvstore.wal import Key
from tests.sim.faults.ambush import MOMENTS, MOVE_MOMENTS, SPLIT_MOMENTS, TXN_MOMENTS
from tests.sim.faults.drawn import ALL_FAULTS
from tests.sim.faults.limp import MANNERS

if TYPE_CHECKING:
    from tests.sim.runs.scenario import Outcome
    from tests.sim.world.cluster import Process

FAKES: dict[str, tuple[str, ...]] = {
    "tests.sim.world.world (time, random numbers, threads)": ("kvstore.base.runtime.aio",),
    "tests.sim.world.network (transport)": (
        "kvstore.base.names",
        "kvstore.node.peers.in_links",
        "kvstore.node.peers.links",
        "kvstore.node.peers.names",
    ),
    "tests.integration.test_outdated_directories (it runs before there is a node)": (
        "kvstore.node.migration",
        "kvstore.server.listening",
        "kvstore.server.migration",
    ),
    "tests.sim.world.cluster (join)": ("kvstore.server.join",),
    "tests.sim.world.supervisor (the processes of a machine)": (
        "kvstore.base.runtime.linux",
        "kvstore.server.machine",
        "kvstore.server.supervisor",
    ),
    "tests.sim.world.cluster.Sink (sockets, HTTP)": (
        "kvstore.base.http.body",
        "kvstore.base.http.connection",
        "kvstore.base.http.exchanges",
        "kvstore.base.http.known_heads",
        "kvstore.base.http.parser",
        "kvstore.base.http.reader",
        "kvstore.base.http.server",
        "kvstore.base.http.stream",
        "kvstore.base.http.upgrade",
        "kvstore.base.tcp",
        "kvstore.base.tcp.acceptor",
        "kvstore.base.tcp.binding",
        "kvstore.base.tcp.connection",
        "kvstore.base.tcp.dial",
        "kvstore.base.tcp.eviction",
        "kvstore.base.tcp.listener",
        "kvstore.base.tcp.stages",
    ),
    "tests.support.etcd_calls (the socket, gRPC and HTTP of the etcd port)": (
        "kvstore.ports.etcd.api.parsing",
        "kvstore.ports.etcd.transport.frame_meter",
        "kvstore.ports.etcd.transport.frame_reader",
        "kvstore.ports.etcd.transport.frames",
        "kvstore.ports.etcd.transport.grpc",
        "kvstore.ports.etcd.transport.json_streams",
        "kvstore.ports.etcd.transport.header_blocks",
        "kvstore.ports.etcd.transport.http2",
        "kvstore.ports.etcd.transport.json_api",
        "kvstore.ports.etcd.transport.monitoring",
        "kvstore.ports.etcd.api.not_built",
        "kvstore.ports.etcd.transport.outbox",
        "kvstore.ports.etcd.listener",
    ),
    "tests.sim.world.redis_link (the socket of the Redis port)": ("kvstore.ports.redis.listener",),
    "tests.sim.world.interpreter (the Lua process)": (
        "kvstore.ports.redis.lua.child",
        "kvstore.ports.redis.lua.process",
    ),
    "tests.sim.world.cluster.Process (process: signals, memory, metrics' export, watchdog thread)": (
        "kvstore.server.main",
        "kvstore.server.background",
        "kvstore.base.children",
        "kvstore.base.windows",
        "kvstore.base.runtime.allocator",
        "kvstore.base.failure_log",
        "kvstore.base.runtime.gc_pauses",
        "kvstore.base.runtime.log_lines",
        "kvstore.base.runtime.open_files",
        "kvstore.base.runtime.sliced_input",
        "kvstore.server.probe",
        "kvstore.node.__main__",
        "kvstore.base.http.single_request",
        "kvstore.server.scrape",
        "kvstore.server.check",
        "kvstore.server.exposure",
        "kvstore.server.measures",
        "kvstore.base.runtime.stacks",
        "kvstore.server.process",
        "kvstore.server.start_report",
        "kvstore.base.runtime.systemd",
        "kvstore.node.disk.watchdog",
    ),
    "tests.support.sim_files (disk)": ("kvstore.files.OsFiles",),
    "kvstore.store.engine.memory (tablets; not with --rocksdb)": (
        "kvstore.store.engine.gaps",
        "kvstore.store.engine.rocks",
    ),
    "nothing (it only sends commands that read, for the console)": ("kvstore.ports.redis.service.browsing",),
    "nothing (tools that read the files of a stopped node)": (
        "kvstore.wal.dump",
        "kvstore.node.repair.salvage",
    ),
    "nothing (the simulated network speaks no TLS)": (
        "kvstore.server.certificates",
        "kvstore.base.tls.certificates",
        "kvstore.base.tls.client",
        "kvstore.base.tls.dates",
        "kvstore.base.tls.failures",
        "kvstore.base.tls.renewal",
        "kvstore.base.file_versions",
        "kvstore.base.tls.transport",
    ),
}
"""The node's modules that do not run in the simulator, grouped by the fake that replaces them."""

STATES = (
    "two candidates in a term",
    "conflict truncation",
    "snapshot installed",
    "read parked until first commit",
    "transfer completed",
    "joint configuration",
    "shard went quiet",
    "torn tail cut",
    "quarantine",
    "replica rebuilt",
    "replica left its node",
    "replayed session result",
    "disk full",
    "log failed",
    "lease read served",
    "lease read refused",
    "read at a follower",
    "forwarded write",
    "log cut",
    "segment kept",
    "entries read to send",
    "entries read to apply",
    "trimmed",
    "lock granted",
    "check admitted",
    "check refused",
    "cache hit",
    "cache missed",
    "cache fill outdated",
    "change watched",
    "scan of the bank",
    "scan with revisions ahead",
    "watch told of compaction",
    "leader changed under a snapshot",
    "transaction over shards",
    "conflict with a transaction",
    "read outside the log",
    "round spoiled",
    "read as of an earlier one",
    "commit refuted",
    "commit waited in line",
    "waited for a turn",
    "turn forwarded",
    "turn abandoned",
    "function's run void",
    "range read",
    "range locked",
    "feature level raised",
    "a node joined",
    "a node removed",
    "a node drained",
    "child created",
    "replication raised",
    "replication lowered",
)


class States:
    """Detects rare states in one cluster. `counts` is keyed by the names in `STATES`."""

    def __init__(self) -> None:
        self.counts: Counter[str] = Counter()
        self._candidates: dict[tuple[ShardId, Term], set[ReplicaId]] = {}
        self._successors: dict[tuple[ShardId, Term], ReplicaId] = {}
        self._seen: set[tuple[object, ...]] = set()
        self._truncations: dict[tuple[str, ShardId, ReplicaId], int] = {}

    def watch_process(self, process: Process) -> None:
        """Hook into a process to count its rare states."""
        if process.node.replicas.opening.recovered.torn_bytes:
            self.counts["torn tail cut"] += 1
        self._watch_ends(process)
        process.node.trim.release_memory = lambda: self.counts.update(["trimmed"])
        router = process.node.router
        hooks = process.node.host_hooks
        serve_lease, forward, confirm_reads = router._serve_lease, router._forward, hooks.confirm_reads

        def serve(replica: Replica, call: Call) -> bool:
            is_served = serve_lease(replica, call)
            self.counts["lease read served" if is_served else "lease read refused"] += 1
            return is_served

        def send(call: Call) -> None:
            self.counts["forwarded write"] += call.is_write
            forward(call)

        def ask(replica: Replica) -> None:
            self.counts["read at a follower"] += replica.led_term is None
            confirm_reads(replica)

        def read(replica: Replica, ready: Ready) -> None:
            for reader, _first in ready.entries_wanted:
                self.counts["entries read to apply" if reader == replica.me else "entries read to send"] += 1
            on_entries_wanted(replica, ready)

        on_entries_wanted, hooks.on_entries_wanted = hooks.on_entries_wanted, read
        router._serve_lease = serve  # type: ignore[method-assign]
        router._forward = send  # type: ignore[method-assign]
        hooks.confirm_reads = ask

    def _watch_ends(self, process: Process) -> None:
        quarantine, replicas = process.node.replicas.quarantine, process.node.host.replicas
        give_up = quarantine.give_up

        def given_up(key: Key) -> Replica | None:
            self.counts["replica rebuilt"] += key[0] in replicas
            return give_up(key)

        quarantine.give_up = given_up  # type: ignore[method-assign]

    def on_change(self, process: Process, replica: Replica) -> None:
        """Count the rare states of a replica that has just changed."""
        core, shard = replica.core, replica.shard
        life = (process.life, shard, core.me)
        if core.role is Role.CANDIDATE:
            standing = self._candidates.setdefault((shard, core.term), set())
            standing.add(core.me)
            if len(standing) > 1:
                self._once("two candidates in a term", shard, core.term)
        if core.log.truncations != self._truncations.get(life, 0):
            self._truncations[life] = core.log.truncations
            self.counts[
                "conflict truncation" if core.log.base_index < core.commit else "snapshot installed"
            ] += 1
        if core.configuration.is_joint:
            self._once("joint configuration", shard, core.configuration)
        if core.log.base_index > 0:
            self._once("log cut", life)
        if process.node.wal.kept_bytes:
            self._once("segment kept", process.life)
        if core.is_leader:
            self._on_leader(core, shard)
        if process.node.host.log.is_disk_full:
            self._once("disk full", process.life)

    def _on_leader(self, core: Core, shard: ShardId) -> None:
        if core.reads.parked and core.commit < core.term_start:
            self._once("read parked until first commit", shard, core.term)
        if core.lease_forbidden and core.transfer_target is not None:
            self._successors[shard, Term(core.term + 1)] = core.transfer_target
        if self._successors.get((shard, core.term)) == core.me:
            self._once("transfer completed", shard, core.term)
        if core.quiet:
            self._once("shard went quiet", shard, core.term)

    def _once(self, state: str, *about: object) -> None:
        if (state, *about) not in self._seen:
            self._seen.add((state, *about))
            self.counts[state] += 1


class Coverage:
    """Sums over seeds."""

    def __init__(self) -> None:
        self.seeds = self.failed = self.operations = self.acknowledged = self.events = 0
        self.simulated_s = 0.0
        self.faults: Counter[str] = Counter()
        self.states: Counter[str] = Counter()
        self.counts: Counter[str] = Counter()
        self.overlaps: Counter[str] = Counter()

    def add(self, outcome: Outcome) -> None:
        self.seeds += 1
        self.failed += bool(outcome.failures)
        self.operations += outcome.operations
        self.acknowledged += outcome.acknowledged
        self.events += outcome.events
        self.simulated_s += outcome.simulated_s
        self.faults.update(outcome.faults)
        self.states.update(outcome.states)
        self.counts.update(outcome.counts)
        self.overlaps.update(outcome.overlaps)

    def line(self, elapsed_s: float) -> str:
        return (
            f"{self.seeds} seeds, {self.failed} failed, {self.operations} operations "
            f"({self.operations / elapsed_s:.0f}/s), {self.simulated_s / elapsed_s:.0f}x real time"
        )

    def never(self) -> list[str]:
        """Faults and states that occurred in no seed."""
        faults = (*ALL_FAULTS, *(f"limp: {manner}" for manner in MANNERS))
        return [name for name in faults if not self.faults[name]] + [
            name for name in STATES if not self.states[name]
        ]

    def unsprung(self) -> list[str]:
        """Trigger moments at which no trap ever fired. With few seeds, that is normal."""
        moments = (*MOMENTS, *TXN_MOMENTS, *MOVE_MOMENTS, *SPLIT_MOMENTS)
        return [moment for moment in moments if not self.states[f"trap: {moment}"]]

    def summary(self, elapsed_s: float) -> str:
        return "\n".join(
            (
                self.line(elapsed_s),
                "replaced by fakes:",
                *(f"  {', '.join(modules)} by {fake}" for fake, modules in FAKES.items()),
                f"faults: {_listed(self.faults)}",
                f"states: {_listed(self.states)}",
                f"counts: {_listed(self.counts)}",
                *(self._pairs() if self.overlaps else self._gaps()),
            )
        )

    def _gaps(self) -> tuple[str, str]:
        never = self.never()
        return (
            f"traps that never sprung: {', '.join(self.unsprung()) or 'none'}",
            f"NEVER REACHED: {', '.join(never)}" if never else "every fault and state was reached",
        )

    def _pairs(self) -> tuple[str, str]:
        met, never = +self.overlaps, [pair for pair, count in self.overlaps.items() if not count]
        rarest = _listed(Counter(dict(met.most_common()[-5:])))
        return (
            f"{len(met)} of {len(self.overlaps)} pairs overlapped; in the fewest seeds: {rarest}",
            f"NEVER OVERLAPPED: {', '.join(never)}" if never else "every pair overlapped",
        )


def _listed(counts: Counter[str]) -> str:
    return ", ".join(f"{name} {count}" for name, count in sorted(counts.items()))
