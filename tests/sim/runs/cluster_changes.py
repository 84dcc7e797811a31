"""Some runs split their shards during the faults, and some of these also change the replication factor.

Each change is requested until it is accepted. The cluster must do the rest by itself.

Some seeds with splits also change the replication to 1 or 5, and back. Copies take many small slices, and
a backup's pins last 2 s. Further clients increment counters of many shards in batches, and list them in
small pages.
"""

from random import Random

from kvstore.base.http.messages import Response
from kvstore.types import META_SHARD
from tests.sim.faults.drawn import Faults
from tests.sim.faults.staged import STAGED_SPLITS
from tests.sim.stages.splits import ANSWER_S, request_change, tablet_directories, unfinished_splits
from tests.sim.world.cluster import SimCluster

type Goals = dict[str, list[int]]
"""For "shards" and "replication": the values to set, one after the other."""

REPLICATION_SHARE = 0.7
"""Of the splitting runs whose faults and settings allow it, this share also changes the replication."""
AGAIN_S = 0.5
LOOK_S = 0.25


def splits_shards(seed: int) -> bool:
    """Two seeds in five split: those that end in 0, 1, 5 or 6."""
    return seed % 5 < 2


def draw_goals(faults: Faults, rng: Random) -> Goals:
    """The goals of one run. A change of replication ends with at least three replicas."""
    config = faults.cluster.config
    counts = rng.choice(([4], [8], [4, 8])) if config.shards < 4 else [8]
    # A single copy does not survive rot, and demoting voters by hand would undo the balancer's work.
    if faults.profile != "plain" or not config.placement.moves_max or rng.random() >= REPLICATION_SHARE:
        return {"shards": counts}
    if len(config.nodes) < 3:
        return {"shards": counts}
    factors = rng.choice(([1, 3], [5], [5, 3], [1, 5])) if len(config.nodes) >= 5 else [1, 3]
    return {"shards": counts, "replication": factors}


class ClusterChanges:
    """Requests the goals, and aims faults at the splits while they are under way."""

    def __init__(self, faults: Faults, rng: Random, goals: Goals) -> None:
        self._faults = faults
        self._cluster, self._world = faults.cluster, faults.world
        self._rng = rng
        self._waiting = goals
        self._gap_s = 0.0
        self._refusals: dict[str, Response] = {}
        config = self._cluster.config
        self._accepted = {"shards": config.shards, "replication": config.replication}

    def begin(self, fault_s: float) -> None:
        self._gap_s = fault_s / 2
        # The splits mostly get a head start, because the balancer changes the replication first.
        for field, latest_s in (("shards", self._gap_s / 4), ("replication", self._gap_s)):
            self._world.after(self._rng.uniform(0, latest_s), self._request, field)
        self._aim(self._rng.choice((0.5, 2.0, 6.0)) * sum(self._faults.weights.values()))

    def _request(self, field: str) -> None:
        if not self._waiting.get(field):
            return
        answers: list[Response | None] = []

        def answered(response: Response | None) -> None:
            """Only the first of the answer and the timeout counts."""
            if not answers:
                answers.append(response)
                self._on_answer(field, response)

        self._world.after(ANSWER_S + AGAIN_S, answered, None)
        goal = self._waiting[field][0]
        change = {field: goal, "force": True} if goal == 1 else {field: goal}
        request_change(self._cluster, self._rng.choice(self._cluster.node_ids()), change, answered)

    def _on_answer(self, field: str, response: Response | None) -> None:
        if response is None or response.status >= 300:
            if response is not None:
                self._refusals[field] = response
            self._world.after(AGAIN_S, self._request, field)
            return
        goal = self._waiting[field].pop(0)
        self._world.note(f"accepted {field}: {goal}")
        self._cluster.states[f"{field} {'raised' if goal > self._accepted[field] else 'lowered'}"] += 1
        self._accepted[field] = goal
        self._world.after(self._rng.uniform(0, self._gap_s), self._request, field)

    def _aim(self, weight: float) -> None:
        if not self._faults.is_healing:
            is_splitting = bool(unfinished_splits(self._cluster, self._accepted["shards"]))
            self._faults.weights |= dict.fromkeys(STAGED_SPLITS, weight * is_splitting)
            self._world.after(LOOK_S, self._aim, weight)

    # ---- the verdict -----------------------------------------------------------------------------

    def unfinished(self) -> list[str]:
        """Describe the changes that have not ended."""
        for field, goals in self._waiting.items():
            if goals:
                return [f"{field}: {goals[0]} is not accepted: {self._refusals.get(field)}"]
        return unfinished_splits(self._cluster, self._accepted["shards"]) or self._wrong_replica_counts()

    def _wrong_replica_counts(self) -> list[str]:
        found, wanted = [], self._accepted["replication"]
        for shard in (*self._cluster.shard_map.shards, META_SHARD):
            leader = self._cluster.leader_of(shard)
            voters = () if leader is None else leader.node.host.replicas[shard].core.configuration.voters
            if len(voters) != wanted:
                found.append(f"shard {shard} has the voters {voters}, and {wanted} are wanted")
        return found


def debris(cluster: SimCluster) -> list[str]:
    """Describe the tablets that belong to no replica, such as the halves of a copy that was dropped."""
    return [
        f"{name} keeps the tablet {directory}, which belongs to no replica"
        for name, process in sorted(cluster.processes.items())
        for directory in tablet_directories(process)
        if all(replica.directory != directory for replica in process.replicas())
    ]
