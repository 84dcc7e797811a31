"""Some runs split their shards during the faults, and some of these also change the replication factor.

Each change is requested until it is accepted. The cluster must do the rest by itself.
"""

from __future__ import annotations

from random import Random

from kvstore.http.messages import Response
from kvstore.types import META_SHARD
from tests.sim.cluster import SimCluster
from tests.sim.faults import Faults
from tests.sim.splits import ANSWER_S, request_change, tablet_directories, unfinished_splits
from tests.sim.staged import STAGED_SPLITS

Change = dict[str, int]
"""The body of a request of `kvctl cluster set`."""

REPLICATION_SHARE = 0.5
"""Share of the splitting runs that also change the replication factor."""
AGAIN_S = 0.5
LOOK_S = 0.25


def splits_shards(seed: int) -> bool:
    """Two seeds in five split: those that end in 0, 1, 5 or 6."""
    return seed % 5 < 2


def draw_changes(faults: Faults, rng: Random) -> list[Change]:
    """The changes of one run, in order. In the end each shard has at least three replicas again."""
    config = faults.cluster.config
    changes = [{"shards": count} for count in rng.choice(((8,), (4,), (4, 8))) if count > config.shards]
    changes = changes or [{"shards": 8}]
    # A single copy does not survive rot, and demoting voters by hand would undo the balancer's work.
    if faults.profile == "plain" and config.placement.moves_max and rng.random() < REPLICATION_SHARE:
        factors = rng.choice([(1, 3), (5,), (5, 3), (1, 5)] if len(config.nodes) >= 5 else [(1, 3)])
        places = sorted(rng.randint(0, len(changes)) for _ in factors)
        for earlier, (place, factor) in enumerate(zip(places, factors, strict=True)):
            changes.insert(place + earlier, {"replication": factor, "force": factor == 1})
    return changes


class ClusterChanges:
    """Requests `changes` one after the other, and aims faults at the splits while they are under way."""

    def __init__(self, faults: Faults, rng: Random, changes: list[Change]) -> None:
        self._faults = faults
        self._cluster, self._world = faults.cluster, faults.world
        self._rng = rng
        self._waiting = changes
        self._gap_s = 0.0
        self._refusal: Response | None = None
        self._accepted = {
            "shards": self._cluster.config.shards,
            "replication": self._cluster.config.replication,
        }

    def begin(self, fault_s: float) -> None:
        self._gap_s = fault_s / 2 / len(self._waiting)
        self._world.after(self._rng.uniform(0, self._gap_s), self._request)
        self._aim(self._rng.choice((0.5, 2.0, 6.0)) * sum(self._faults.weights.values()))

    def _request(self) -> None:
        if not self._waiting:
            return
        answers: list[Response | None] = []

        def answered(response: Response | None) -> None:
            """Only the first of the answer and the timeout counts."""
            if not answers:
                answers.append(response)
                self._on_answer(response)

        self._world.after(ANSWER_S + AGAIN_S, answered, None)
        request_change(self._cluster, self._rng.choice(self._cluster.node_ids()), self._waiting[0], answered)

    def _on_answer(self, response: Response | None) -> None:
        if response is None or response.status >= 300:
            self._refusal = response or self._refusal
            self._world.after(AGAIN_S, self._request)
            return
        change = self._waiting.pop(0)
        self._world.note(f"accepted {change}")
        if "replication" in change:
            is_raised = change["replication"] > self._accepted["replication"]
            self._cluster.states[f"replication {'raised' if is_raised else 'lowered'}"] += 1
        self._accepted |= change
        self._world.after(self._rng.uniform(0, 2 * self._gap_s), self._request)

    def _aim(self, weight: float) -> None:
        if not self._faults.is_healing:
            is_splitting = bool(unfinished_splits(self._cluster, self._accepted["shards"]))
            self._faults.weights |= dict.fromkeys(STAGED_SPLITS, weight * is_splitting)
            self._world.after(LOOK_S, self._aim, weight)

    # ---- the verdict -----------------------------------------------------------------------------

    def unfinished(self) -> list[str]:
        """Describe the changes that have not ended."""
        if self._waiting:
            return [f"{self._waiting[0]} is not accepted: {self._refusal}"]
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
