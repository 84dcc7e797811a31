"""Checks that no shard clock runs faster than the fastest machine clock, which would expire keys early.

The shard clock of each applied entry is compared with the world time at which a leader proposed it. Between
any two entries, the shard clock must not advance more than the fastest allowed machine clock. It may fall
behind during outages. After a downtime it leaps, but must never regain what it had lost by an earlier entry.
`downtime.py` checks that it leaps far enough.
"""

from typing import TYPE_CHECKING

from kvstore.node.replication.replica import Replica
from kvstore.store.machine import Machine
from kvstore.types import LogIndex, ShardId, Term
from tests.support.raft_invariants import InvariantViolated

if TYPE_CHECKING:
    from tests.sim.world.cluster import Process, SimCluster

DRIFT_MAX = 0.03
"""Maximum relative difference between the rate of a machine's clock and world time."""
SLACK_S = 0.02
"""Tolerance: clocks are sent in whole milliseconds, and are out of date when they arrive."""


class Pace:
    def __init__(self, cluster: SimCluster) -> None:
        self._cluster = cluster
        self._proposed: dict[tuple[ShardId, LogIndex, Term], float] = {}
        """When each entry was proposed, in seconds on the fastest allowed clock."""
        self._least_gains: dict[ShardId, float] = {}
        """For each shard: the smallest lead so far of its clock over the fastest allowed clock."""
        self._checked: dict[ShardId, LogIndex] = {}

    def watch(self, process: Process) -> None:
        """Record when this process proposes entries."""
        runtime = process.runtime

        def observe(replica: Replica) -> None:
            propose, log = replica.writes.propose, replica.core.log

            def proposed(machine: Machine, clock_ms: int, now: float) -> None:
                first = log.last_index + 1
                propose(machine, clock_ms, now)
                # Use the node's `now`, which is ahead of world time while the loop is blocked on the disk.
                quickest_s = (now - runtime.offset) / runtime.rate * (1 + DRIFT_MAX)
                for index in range(first, log.last_index + 1):
                    self._proposed[replica.shard, LogIndex(index), log.last_term] = quickest_s

            replica.writes.propose = proposed  # type: ignore[method-assign]

        process.before_add.append(observe)

    def look(self, replica: Replica) -> None:
        """Check the newest applied entry, if its proposal was recorded and it has not been checked yet."""
        machine, shard = replica.machine, replica.shard
        # A sealed shard's clock stands still, while those of its children already run.
        if machine.applied <= self._checked.get(shard, 0) or machine.seal is not None:
            return
        self._checked[shard] = machine.applied
        quickest_s = self._proposed.pop((shard, machine.applied, machine.applied_term), None)
        if quickest_s is not None:
            # Use the shard clock, not the entry's stamp: a lower stamp leaves the clock unchanged.
            self._check_gain(shard, machine.applied, machine.clock_ms / 1000 - quickest_s)

    def _check_gain(self, shard: ShardId, index: LogIndex, gain: float) -> None:
        # A child continues its parent's clock.
        parent = self._cluster.shard_map.parent_of(shard)
        earlier = self._least_gains.get(shard, self._least_gains.get(parent, gain))
        least = self._least_gains[shard] = min(gain, earlier)
        # A node whose clock has jumped may lead at any later time.
        jumped_s = sum(seconds for _at, seconds in self._cluster.clock_jumps)
        if gain > least + jumped_s + SLACK_S:
            raise InvariantViolated(
                f"shard {shard}: the clock of entry {index} is {gain - least:.3f} s ahead of an earlier one's"
            )
