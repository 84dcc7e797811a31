"""A cluster that grows from 3 nodes to 5 and 7, and shrinks to 3 others, while clients write and nodes die.

    python -m tests.sim.runs.growth --seeds 1-20             a node is killed every few seconds
    python -m tests.sim.runs.growth --seeds 1-20 --calm      no kills: measures moves and write latency

An operator only repeats each command until it is accepted; the cluster must do the rest. After each change
the kills pause, and the cluster must come to rest (`at_rest.py`).
"""

import argparse
import gc
import logging
import sys
from random import Random
from typing import Final, NamedTuple

import msgspec
from msgspec.structs import replace

from chaos.checkers.linearizability import check
from chaos.history import History
from kvstore.base.config import Config
from kvstore.base.config.settings import PlacementSettings
from kvstore.errors import Fatal
from kvstore.node.boot.identity import Removed
from kvstore.node.disk.maintenance import MaintenanceSettings
from kvstore.types import NodeId, ReplicaId, ShardId
from tests.sim.checks.at_rest import desired_nodes_of, unrest
from tests.sim.clients.key_clients import Client
from tests.sim.stages.script import Script
from tests.sim.world.cluster import Process
from tests.sim.world.operator import Operator

SHARDS: Final = 8
N1, N2, N3, N4, N5, N6, N7, N8 = (NodeId(f"n{number}") for number in range(1, 9))
CLIENTS: Final = 8
KILL_GAP_S: Final = (1.5, 5.0)
AWAY_S: Final = (0.05, 0.5, 2.0, 5.0)
KILLING_S: Final = 15.0
"""Minimum duration of the kills in each stage."""
STAGE_S: Final = 180.0
REST_S: Final = 40.0
LOOK_S: Final = 0.1
MOVED_MAX: Final = 1.2
"""Maximum ratio of replicas created to replicas that had to move."""
CALM_WAIT_S: Final = 2.0
"""Maximum write latency without kills. Only leadership transfers, faster than elections, may delay writes."""


class Outcome(msgspec.Struct):
    seed: int
    failures: list[str]
    operations: int = 0
    kills: int = 0
    moved: list[int] = []
    """The number of replicas created in each stage."""
    due: list[float] = []
    """The number of replicas that had to move in each stage."""
    longest_write_s: float = 0.0
    simulated_s: float = 0.0

    def line(self) -> str:
        stages = ", ".join(f"{made}/{due:.0f}" for made, due in zip(self.moved, self.due, strict=False))
        return (
            f"seed {self.seed}: {self.operations} operations, {self.kills} kills, moved/due {stages}, "
            f"longest write {self.longest_write_s:.2f} s, {self.simulated_s:.0f} s"
        )


class Stage(NamedTuple):
    coming: tuple[NodeId, ...] = ()
    going: tuple[NodeId, ...] = ()
    lost: tuple[NodeId, ...] = ()
    """Nodes that lose their disks. In a calm run they are removed normally."""

    def __str__(self) -> str:
        gone = (*self.going, *self.lost)
        return " ".join((*(f"+{node}" for node in self.coming), *(f"-{node}" for node in gone)))


STAGES: Final = (
    Stage(coming=(N4, N5)),
    Stage(coming=(N6, N7, N8), lost=(N4,)),
    Stage(going=(N1, N2, N3, N5)),
)


class GrowthClient(Client):
    """Uses any member except those that are stopping, whose ports are closed."""

    def _new_home(self) -> NodeId:
        stopping = {name for name, process in self.cluster.processes.items() if process.failure is not None}
        return self.rng.choice(sorted(self.cluster.machines.keys() - stopping))


def quick(config: Config) -> Config:
    """Fast placement settings, with `replace_s` still longer than a killed node stays down."""
    placement = PlacementSettings(moves_max=4, down_s=2.0, replace_s=30.0, transfer_s=2.0)
    return replace(config, placement=placement)


class Growth:
    def __init__(self, seed: int, *, is_calm: bool = False) -> None:
        self.outcome = Outcome(seed, [])
        self._is_calm = is_calm
        self._rng = Random(f"growth/{seed}")
        self._script = Script(seed=seed, shards=SHARDS, edit=quick)
        self._cluster, self._world = self._script.cluster, self._script.world
        # Compact the logs constantly, so that a new replica needs a snapshot.
        self._cluster.maintenance = MaintenanceSettings(
            memory_log_bytes_max=4_000,
            unflushed_bytes_max=1_000,
            flush_after_s=1.0,
            segments_max=1,
            kept_bytes_max=0,
        )
        self._cluster.on_process = self._watch
        self._operator = Operator(self._script, self._rng)
        self._made: set[tuple[ShardId, ReplicaId]] = set()
        self._may_kill = False
        self._history = History()
        keys = [f"k{number}" for number in range(24)] + ["count-a", "count-b"]
        self._clients = [
            GrowthClient(self._cluster, number, self._history, Random(f"growth/{seed}/{number}"), keys)
            for number in range(CLIENTS)
        ]

    def _watch(self, process: Process) -> None:
        process.before_add.append(lambda replica: self._made.add((replica.shard, replica.me)))
        self._script.invariants.membership.watch(process, self._script.violations)

    def run(self) -> Outcome:
        script, outcome = self._script, self.outcome
        try:
            script.start()
            for client in self._clients:
                client.start()
            for stage in STAGES:
                self._pass(stage)
                if outcome.failures:
                    break
            else:
                self._claim(N1)
            for client in self._clients:
                client.is_stopped = True
            script.run(8.0)
            script.check()
        except (AssertionError, Fatal) as error:
            outcome.failures.append(f"{type(error).__name__}: {error}")
        self._check_outcome()
        return outcome

    def _pass(self, stage: Stage) -> None:
        gone = {*stage.going, *stage.lost}
        made = len(self._made)
        due = sum(node in gone for desired in desired_nodes_of(self._cluster).values() for node in desired)
        for node in stage.lost:
            if self._is_calm:
                self._operator.remove(node)
            else:
                self._operator.cut_power(node)
                self._cluster.machines.pop(node)
                self._claim(node)
                self._operator.lose(node)
        for node in stage.coming:
            self._operator.join(node)
        for node in stage.going:
            self._operator.remove(node)
        self._may_kill = not self._is_calm
        self._kill_later()
        if self._may_kill:
            self._script.run(KILLING_S)
        is_over = self._world.run_while(lambda: not self._is_done(stage), STAGE_S, LOOK_S)
        self._may_kill = False
        if is_over:
            is_over = self._world.run_while(lambda: bool(unrest(self._cluster)), REST_S, LOOK_S)
        if not is_over:
            self.outcome.failures += [f"{stage} does not come to its end", *unrest(self._cluster)]
        due += sum(
            node in stage.coming for desired in desired_nodes_of(self._cluster).values() for node in desired
        )
        self.outcome.moved.append(len(self._made) - made)
        self.outcome.due.append(due)

    def _is_done(self, stage: Stage) -> bool:
        """Whether each new node has been assigned a replica, and each departing node is gone."""
        machines, desired = self._cluster.machines, desired_nodes_of(self._cluster).values()
        return not any(node in machines for node in stage.going) and all(
            node in machines and any(node in each for each in desired) for node in stage.coming
        )

    def _claim(self, name: NodeId) -> None:
        """Try to join with an empty disk under the name of an existing member. That must be refused."""
        statuses: list[int] = []
        while not statuses or statuses[-1] in (0, 503, 504):
            asked = len(statuses)
            self._cluster.join(name, self._rng.choice(sorted(self._cluster.processes)), statuses.append)
            self._world.run_while(lambda asked=asked: len(statuses) == asked, 7.0)  # type: ignore[misc]
        if statuses[-1] != 409:
            self.outcome.failures.append(f"{name} is admitted with an empty disk: {statuses[-1]}")

    # ---- kills -----------------------------------------------------------------------------------

    def _kill_later(self) -> None:
        if self._may_kill:
            self._world.after(self._rng.uniform(*KILL_GAP_S), self._kill)

    def _kill(self) -> None:
        if not self._may_kill:
            return
        names = sorted(self._cluster.processes)
        # At most two nodes are down at once, so a shard loses its majority only briefly.
        if len(names) > len(self._cluster.machines) - 2:
            victim = self._rng.choice(names)
            self._cluster.kill(victim, power_loss=self._rng.random() < 0.5)
            self.outcome.kills += 1
            self._world.after(self._rng.choice(AWAY_S), self._operator.start, victim)
        self._kill_later()

    # ---- the verdict -----------------------------------------------------------------------------

    def _check_outcome(self) -> None:
        outcome, operations = self.outcome, self._history.operations
        self._history.close()
        outcome.operations, outcome.simulated_s = len(operations), self._world.now
        outcome.longest_write_s = max(
            (
                each.returned - each.invoked
                for each in operations
                if each.kind != "get" and each.outcome in ("ok", "conflict") and each.returned is not None
            ),
            default=0.0,
        )
        verdict = check(operations)
        outcome.failures += [f"not linearizable: {violation.keys}" for violation in verdict.violations]
        outcome.failures += [
            f"{name} stopped with {error!r}"
            for name, error in self._script.exits
            if not isinstance(error, Removed)
        ]
        if self._is_calm:
            outcome.failures += [
                f"stage {number}: {made} replicas were made where {due} had to be"
                for number, (made, due) in enumerate(zip(outcome.moved, outcome.due, strict=True), 1)
                if made > MOVED_MAX * due
            ]
            if outcome.longest_write_s > CALM_WAIT_S:
                outcome.failures.append(
                    f"a write took {outcome.longest_write_s:.2f} s, although no node was killed"
                )


def run_seed(seed: int, *, is_calm: bool = False) -> Outcome:
    gc.disable()
    try:
        return Growth(seed, is_calm=is_calm).run()
    finally:
        gc.enable()
        gc.collect()


def main() -> int:
    parser = argparse.ArgumentParser(
        prog="python -m tests.sim.runs.growth", description=(__doc__ or "").split("\n")[0]
    )
    parser.add_argument("--seeds", default="1-10", help="FIRST-LAST (default 1-10)")
    parser.add_argument("--calm", action="store_true", help="kill no nodes")
    options = parser.parse_args()
    logging.disable(logging.CRITICAL)
    first, _, last = options.seeds.partition("-")
    failed = 0
    for seed in range(int(first), int(last or first) + 1):
        outcome = run_seed(seed, is_calm=options.calm)
        print(outcome.line(), flush=True)
        for failure in outcome.failures[:10]:
            print(f"  FAILED {failure}", flush=True)
        failed += bool(outcome.failures)
    print(f"{failed} failed")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
