"""Invariants of shard membership while replicas are added and removed."""

from typing import TYPE_CHECKING, Any

from kvstore.node.repair.quarantine import QuarantinedReplica
from kvstore.node.replication.replica import Replica
from kvstore.raft.messages import CONFIGURATION, Configuration
from kvstore.raft.quorum import majority
from kvstore.types import LogIndex, NodeId, ReplicaId, ShardId, machine_of, node_of, replica_id
from kvstore.wal import Key, Record, ShardCreated
from tests.support.raft_invariants import InvariantViolated

if TYPE_CHECKING:
    from tests.sim.world.cluster import Process, SimCluster


class Membership:
    """Tracks each shard's configurations as they take effect, and which replicas have them on disk."""

    def __init__(self, cluster: SimCluster) -> None:
        self._cluster = cluster
        self._members: dict[tuple[ShardId, int], Configuration] = {}
        self._newest: dict[ShardId, tuple[int, Configuration]] = {}
        """The last configuration that was not joint, and the first index at which it was seen in force."""
        self._left: dict[tuple[ShardId, ReplicaId], tuple[int, Configuration]] = {}
        """For each former member: the first configuration without it, and that configuration's index."""
        self._voted: set[tuple[ShardId, ReplicaId]] = set()
        self._demoted: dict[ShardId, set[ReplicaId]] = {}
        """The voters that have been demoted, which only faults do."""
        self._planned_out: dict[tuple[ShardId, ReplicaId], int] = {}
        """For a demoted voter: the fewest desired nodes that the balancer has named without it. The balancer
        cannot know that a fault gives the vote back, and the leader then removes the voter as ordered."""
        self._durable: dict[tuple[ShardId, ReplicaId], LogIndex] = {}
        """The highest commit index that each replica has had on disk."""
        self._complete_at: dict[ShardId, float] = {}
        """When each shard last got the number of voters that was wanted then. A move that was ordered since,
        under a lower replication factor, may still finish after that has risen."""
        self._believed_at: dict[int, float] = {}
        """For each replication factor: when it was last seen in a node's cluster map."""
        self._held: set[tuple[ShardId, NodeId]] = set()
        """The nodes that have had a replica of a shard, also a quarantined one."""
        self._ended: set[tuple[ShardId, ReplicaId]] = set()

    def excuse(self, machine: NodeId) -> None:
        """The machine's disk was set back, so the replicas that it had destroyed may return."""
        self._ended = {key for key in self._ended if machine_of(node_of(key[1])) != machine}

    def look(self, process: Process, replica: Replica) -> None:
        """Check the configuration of a replica. Raises InvariantViolated."""
        machine, core = replica.machine, replica.core
        key = replica.shard, replica.me
        replication = process.node.cluster_map.settings.replication
        self._believed_at[replication] = self._cluster.world.now
        self._durable[key] = max(core.durable_commit, self._durable.get(key, LogIndex(0)))
        self._note_plan(process, replica.shard)
        if machine.applied != core.applied_index or machine.applied == 0:
            return  # the tablet of a snapshot is in place before its record is synced
        if machine.configuration == core.configuration == Configuration():
            return  # a new replica has no configuration until it has applied one
        known = self._members.setdefault((replica.shard, machine.applied), machine.configuration)
        if not known == machine.configuration == core.configuration:
            raise InvariantViolated(
                f"shard {replica.shard} has other members at index {machine.applied} on {replica.me}: "
                f"{known}, tablet {machine.configuration}, core {core.configuration}"
            )
        self._follow(
            replica,
            known,
            replication,
            len(process.node.router.desired_nodes.get(replica.shard, known.voters)),
        )

    def _note_plan(self, process: Process, shard: ShardId) -> None:
        for voter in self._demoted.get(shard, ()):
            desired = process.node.replication.desired_nodes(shard)
            if desired and node_of(voter) not in desired:
                fewest = self._planned_out.get((shard, voter), len(desired))
                self._planned_out[shard, voter] = min(fewest, len(desired))

    def _follow(
        self, replica: Replica, configuration: Configuration, replication: int, desired_count: int
    ) -> None:
        """Check that a voter leaves only after its replacement votes, or if there is one voter too many."""
        shard, index = replica.shard, replica.machine.applied
        if configuration.is_joint:
            return
        before_index, before = self._newest.setdefault(shard, (index, configuration))
        since = self._complete_at.setdefault(shard, self._cluster.world.now)
        if index <= before_index or configuration == before:
            return
        self._newest[shard] = index, configuration
        if len(configuration.voters) == replication <= desired_count and not configuration.learners:
            self._complete_at[shard] = self._cluster.world.now
        for member in {*before.members()} - {*configuration.members()}:
            self._left[shard, member] = _index_of_change(replica), configuration
        self._check_newcomers(shard, before_index, before, configuration)
        # Only a sole voter may share its machine with its successor.
        may_double = len(before.voters) == 1 or {*configuration.voters} == {*before.voters}
        if _doubled_count(configuration) and not may_double:
            raise InvariantViolated(f"a machine has two votes in shard {shard}: {configuration.voters}")
        self._demoted.setdefault(shard, set()).update({*configuration.learners} & {*before.voters})
        had = len(before.voters) - _doubled_count(before)
        wanted = min(had, *(factor for factor, at in self._believed_at.items() if at >= since))
        for gone in sorted({*before.voters} - {*configuration.members()}):
            if len(configuration.voters) < min(wanted, self._planned_out.get((shard, gone), wanted)):
                raise InvariantViolated(f"{gone} has left shard {shard}, and nobody votes in its place")

    def _check_newcomers(
        self, shard: ShardId, index: int, before: Configuration, configuration: Configuration
    ) -> None:
        """Check that a learner promoted in a move has the log at least up to where it was added."""
        self._voted.update((shard, voter) for voter in before.voters)
        for voter in {*configuration.voters}.intersection(before.learners):
            process = self._cluster.processes.get(node_of(voter))
            if (shard, voter) in self._voted or process is None or not process.node.is_ready:
                continue  # promoted again after a fault demoted it, or its node is not ready
            replica = process.node.host.replicas.get(shard)
            has_log = replica is not None and replica.me == voter and replica.core.last_index >= index
            if not has_log and shard not in process.node.host.damaged:
                raise InvariantViolated(f"{voter} votes in shard {shard} without the log from before it")

    def watch(self, process: Process, failures: list[str]) -> None:
        """Check each replica at the moments when the process adds and removes it."""
        remove, quarantine = process.node.host.remove, process.node.replicas.quarantine
        keep, on_tombstone = quarantine._keep, process.node.replicas.hosting._destroyed
        persist = process.node.host.persist

        def added(replica: Replica) -> None:
            self._held.add((replica.shard, process.name))
            check_is_new(replica.shard, replica.me)

        def written(records: list[Record], *more: Any, **how: Any) -> None:
            failure_count = len(failures)
            for record in records:
                if isinstance(record, ShardCreated):
                    check_is_new(record.shard, replica_id(process.name, record.incarnation))
            # The log would fail its own assertion on such a record, and hide this check's verdict.
            if len(failures) == failure_count:
                persist(records, *more, **how)

        def check_is_new(shard: ShardId, replica: ReplicaId) -> None:
            if (shard, replica) in self._ended:
                failures.append(f"{replica} of shard {shard} was destroyed, and is made again")

        def kept(key: Key, copy: QuarantinedReplica) -> None:
            self._held.add((key[0], process.name))
            keep(key, copy)

        def destroyed(key: Key) -> None:
            self._ended.add((key[0], replica_id(process.name, key[1])))
            on_tombstone(key)

        def removed(replica: Replica) -> None:
            is_sealed = self._cluster.shard_map.is_sealed(replica.shard)
            # A damaged replica is only quarantined, which `runs/together/harm.py` judges.
            failure = self._ending(replica) if replica.damage is None else None
            if failure is not None and is_sealed:
                failure = self._retiring(replica)
            if failure is not None and failure not in failures:
                failures.append(failure)
            self._cluster.states["replica left its node"] += 1
            remove(replica)

        process.before_add.append(added)
        quarantine._keep = kept  # type: ignore[method-assign]
        process.node.replicas.hosting._destroyed = destroyed  # type: ignore[method-assign]
        process.node.host.persist = written  # type: ignore[method-assign]
        process.node.host.remove = removed  # type: ignore[method-assign]

    def _retiring(self, replica: Replica) -> str | None:
        """Describe why it is too early to destroy a sealed shard's replica, if so: a voter of a child may
        still need the parent to get the seal."""
        for child in self._cluster.shard_map.children_of(replica.shard):
            if child not in self._newest:
                return f"{replica.me} of shard {replica.shard} ends before shard {child} is created"
            # Only a voter with the parent's id can be created; any other gets a snapshot from the child.
            for voter in {*self._newest[child][1].voters}.intersection(self._newest[replica.shard][1].voters):
                if (child, node_of(voter)) not in self._held:
                    return f"{replica.me} of shard {replica.shard} ends before {voter} has shard {child}"
        return None

    def _ending(self, replica: Replica) -> str | None:
        """Describe why it is unsafe to destroy the replica, if so: a majority must have its removal on
        disk."""
        left = self._left.get((replica.shard, replica.me))
        if left is None:
            return f"{replica.me} ends as a member of shard {replica.shard}"
        index, configuration = left
        knowing = [
            voter
            for voter in configuration.voters
            if self._durable.get((replica.shard, voter), LogIndex(0)) >= index
        ]
        if len(knowing) >= majority(len(configuration.voters)):
            return None
        return f"{replica.me} ends, but of shard {replica.shard} only {knowing} know for good that it is out"


def _doubled_count(configuration: Configuration) -> int:
    """Count the voting nodes beyond the first of each machine."""
    nodes = {*map(node_of, configuration.voters)}
    return len(nodes) - len({*map(machine_of, nodes)})


def _index_of_change(replica: Replica) -> int:
    """The index of the configuration in force. Later entries may have been applied with it (seed 698)."""
    log, applied = replica.core.log, replica.machine.applied
    if applied <= log.evicted_index:
        return applied
    entries = log.between(log.evicted_index, applied)
    return max((entry.index for entry in entries if entry.kind == CONFIGURATION), default=log.evicted_index)


def unmet_placements(cluster: SimCluster) -> list[str]:
    """Describe the shards that are not at their desired placement. At rest there must be none."""
    unmet = []
    desired_placements = max(
        (process.node.cluster_map for process in cluster.processes.values()),
        key=lambda each: each.revision,
    ).desired_placements
    for shard, desired in sorted(desired_placements.items()):
        process = cluster.leader_of(shard)
        if process is None:
            unmet.append(f"shard {shard} has no leader")
            continue
        voters = {node_of(voter) for voter in process.node.host.replicas[shard].core.configuration.members()}
        hosts: set[NodeId] = {
            name for name, each in cluster.processes.items() if shard in each.node.host.replicas
        }
        if not {*desired.nodes} == voters == hosts:
            unmet.append(
                f"shard {shard} should be on {sorted(desired.nodes)}, has members on {sorted(voters)} and "
                f"replicas on {sorted(hosts)}"
            )
    return unmet
