"""Invariants of the nodes' internal state, checked after every event of a simulated run."""

from collections.abc import Callable
from contextlib import suppress
from typing import TYPE_CHECKING

from kvstore.errors import Corrupt
from kvstore.node.replication.replica import Replica
from kvstore.raft import Core
from kvstore.types import ReplicaId, ShardId
from tests.sim.checks.membership import Membership
from tests.sim.checks.pace import Pace
from tests.support.key_index import index_problem
from tests.support.raft_invariants import ClusterHistory, InvariantViolated, View, check, check_cluster

if TYPE_CHECKING:
    from tests.sim.world.cluster import Process, SimCluster


type Life = tuple[str, ShardId, ReplicaId]
"""Identifies a replica within one process of its node."""


def _mark(core: Core) -> tuple[object, ...]:
    """A fingerprint of all state of the core that the invariants depend on."""
    log = core.log
    return (
        core.term,
        core.vote,
        core.role,
        core.leader,
        core.commit,
        core.applied_index,
        core.round,
        core.configuration,
        core.lease_forbidden,
        log.last_index,
        log.synced,
        log.taken,
        log.base_index,
        log.truncations,
        len(log.flights),
    )


class ClusterInvariants:
    """Checks the replicas that the last event touched, and appends violations to `failures`."""

    def __init__(self, cluster: SimCluster, failures: list[str]) -> None:
        self._cluster = cluster
        self._failures = failures
        self._views: dict[Life, View] = {}
        self._histories: dict[ShardId, ClusterHistory] = {}
        self._hashes: dict[tuple[ShardId, int], int] = {}
        self.membership = Membership(cluster)
        self._marks: dict[Life, tuple[object, ...]] = {}
        self.pace = Pace(cluster)
        self.checks = 0
        self.on_change: Callable[[Process, Replica], None] = lambda process, replica: None
        self.is_altered: Callable[[Replica], bool] = lambda replica: False
        """Whether a fault has given the replica a wrong value."""

    def after_event(self) -> None:
        process = self._cluster.last_active
        self._cluster.last_active = None
        if process is None or not process.touched or not process.runtime.is_alive:
            return
        try:
            self._check(process)
        except InvariantViolated as violation:
            text = str(violation)
            if text not in self._failures:
                self._failures.append(text)

    def _check(self, process: Process) -> None:
        replicas = process.node.host.replicas
        touched = [replica for shard, replica in process.touched.items() if replicas.get(shard) is replica]
        process.touched.clear()
        for replica in touched:
            core = replica.core
            if replica.led_term != (core.term if core.is_leader else None):
                raise InvariantViolated(
                    f"shard {replica.shard}: the role of {replica.me} lags behind its core"
                )
            key = (process.life, replica.shard, replica.me)
            mark = _mark(core)
            if self._marks.get(key) == mark:
                continue
            self._marks[key] = mark
            self.checks += 1
            self.on_change(process, replica)
            self._views[key] = check(core, self._views.get(key))
            self._histories[replica.shard] = check_cluster([core], self._histories.get(replica.shard))
            self._check_key_index(replica)
            if not self.is_altered(replica):
                self._check_hash(replica.shard, replica.machine.applied, replica.machine.state_hash)
            self.membership.look(process, replica)
            self.pace.look(replica)
            if core.is_leader:
                self._check_leases(replica)

    def _check_leases(self, leader: Replica) -> None:
        """No leader is elected within the lease of an earlier one, whether or not a client reads there."""
        for process in self._cluster.processes.values():
            other = process.node.host.replicas.get(leader.shard)
            if other and other.core.term < leader.core.term and other.holds_lease(process.runtime.now()):
                raise InvariantViolated(
                    f"shard {leader.shard}: {leader.me} leads within the lease of {other.me}"
                )

    def _check_key_index(self, replica: Replica) -> None:
        """The check reads all keys, so it runs at one replica, and more rarely in a large shard."""
        machine = replica.machine
        is_due = machine.has_key_index and machine.applied % (8 + machine.key_count // 4) == 0
        is_first = (replica.shard, machine.applied) not in self._hashes
        with suppress(Corrupt):  # a planted bad block
            if is_due and is_first and (problem := index_problem(machine.engine)):
                raise InvariantViolated(f"shard {replica.shard} at index {machine.applied}: {problem}")

    def _check_hash(self, shard: ShardId, applied: int, state_hash: int) -> None:
        known = self._hashes.setdefault((shard, applied), state_hash)
        if known != state_hash:
            raise InvariantViolated(
                f"shard {shard} has two states at index {applied}: {known} and {state_hash}"
            )
