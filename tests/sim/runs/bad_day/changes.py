"""The joins, moves and splits before the loss. Each is only begun: the next follows at a random moment."""

from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING

from kvstore.node.replication.replica import Replica
from kvstore.types import META_SHARD, NodeId

if TYPE_CHECKING:
    from tests.sim.runs.bad_day.scenario import BadDay

type Moment = Callable[[Replica], object]

MOVE_MOMENTS: tuple[Moment, ...] = (
    lambda replica: replica.core.configuration.learners,
    lambda replica: replica.core.configuration.is_joint,
    lambda replica: replica.is_left_out,
)
SPLIT_MOMENTS: tuple[Moment, ...] = (
    lambda replica: replica.is_ready_to_seal,
    lambda replica: replica.may_be_sealed,
    lambda replica: replica.machine.seal,
)
MOMENT_S = 4.0


class Changes:
    def __init__(self, day: BadDay) -> None:
        self._day = day
        self._cluster, self._rng = day.cluster, day.rng
        # A node that leaves now has been ready for the seal, and misses it.
        is_missed = day.has("missed seal", 0.4)
        self._split_moment = SPLIT_MOMENTS[1] if is_missed else day.rng.choice(SPLIT_MOMENTS)

    def run(self) -> None:
        day, rng = self._day, self._rng
        if day.has_unknown_removal:
            self._replace_absent()
            return
        joins = [day.join] * day.has("join", 0.75) * (2 if day.loses_all_replicas else rng.choice((1, 1, 2)))
        absence = [self._leave] * day.has("absence", 0.75)
        split = [self._split] * day.has("split", 0.6)
        moves = [self._move] * day.has("move", 0.75) * rng.choice((1, 1, 2))
        # A split needs all its voters until the seal.
        for step in (
            (*joins, *split, *absence) if split and rng.random() < 0.5 else (*split, *absence, *joins)
        ):
            step()
        for step in moves:
            step()
        day.sleep(10.0 if day.has("long absence", 0.15) else rng.choice((0.0, 0.01, 0.3, 1.5)))

    def _leave(self) -> None:
        """The last founder stays down until after the loss."""
        name = self._cluster.config.node_ids()[-1]
        self._day.note("absence", name)
        self._day.stop(name)

    def _replace_absent(self) -> None:
        """The last founder is removed, and learns neither of that nor of the nodes that join."""
        day, name = self._day, self._cluster.config.node_ids()[-1]
        self._leave()
        for _ in range(self._rng.choice((1, 1, 2))):
            day.join()
        day.sleep(2.0)
        day.note("unknown removal", name)
        day.ask(day.someone(), "DELETE", f"/v1/nodes/{name}?dead=1")
        cluster_map = self._cluster.processes[day.someone()].node.cluster_map
        day.wait(lambda: cluster_map.has_removed(name), 30.0)
        day.sleep(self._rng.choice((0.0, 0.01, 1.5)))

    def _split(self) -> None:
        day = self._day
        day.note("split")
        shards = self._cluster.shard_map.count * self._rng.choice((2, 2, 2, 4))
        day.ask(day.someone(), "PATCH", "/v1/cluster", {"shards": min(shards, 4)})
        if day.has("crash", 0.3):
            name = day.oracle.repaired or day.someone()
            self._wait_for(lambda replica: replica.machine.seal, [name])
            day.note("crash", name)
            day.stop(name)
            day.start(name)
        else:
            self._wait_for(self._split_moment, self._cluster.processes)

    def _move(self) -> None:
        """Move a replica, by preference away from a node that is down."""
        day, cluster, rng = self._day, self._cluster, self._rng
        day.sleep(rng.choice((0.1, 1.0)))
        shard, via = rng.choice((META_SHARD, *cluster.shard_map.shards * 4)), day.someone()
        homes = cluster.processes[via].node.router.desired_nodes.get(shard, ())
        if not homes or not (targets := sorted(cluster.processes.keys() - {*homes})):
            return
        source = rng.choice([name for name in homes if name not in cluster.processes] or homes)
        day.note("move", shard)
        name = "meta" if shard == META_SHARD else shard
        day.ask(via, "POST", f"/v1/shards/{name}/move", {"from": source, "to": rng.choice(targets)}, 2.0)
        if rng.random() < 0.5:
            self._wait_for(rng.choice(MOVE_MOMENTS), cluster.processes)
        else:
            day.sleep(2.5)

    def _wait_for(self, moment: Moment, names: Iterable[NodeId]) -> None:
        processes = [self._cluster.processes[name] for name in names]
        self._day.wait(
            lambda: any(moment(replica) for each in processes for replica in each.replicas()),
            MOMENT_S,
            0.0005,
        )
