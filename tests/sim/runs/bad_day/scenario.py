"""A cluster changes, loses a majority at a random moment, and is repaired and recovered by its operator.

    python -m tests.sim --bad-day --seeds 1-40

One client writes new keys throughout, and links are reset. `changes.py` leads up to the loss, `emergency.py`
has the operator's procedures, and `oracle.py` says what must be left afterwards. In some runs the
disks fill up instead (`full_disks.py`). In others a second client uses leases (`leases.py`).

The loss comes at either feature level. Survivors may have lost their log or tablets too, and may
crash during the recovery. Besides the oracle, this must hold:

- All nodes make the same plan, and it says "no copy is left" only if no survivor had the shard or an
  ancestor.
- No replica is quarantined without damage. Every shard takes a write, and the cluster comes to rest.
"""

from collections.abc import Callable
from itertools import count
from random import Random
from typing import Any

import msgspec
from msgspec.structs import replace

from kvstore.base.config.settings import PlacementSettings
from kvstore.base.http.messages import Response
from kvstore.levels import OLDEST
from kvstore.node.boot.identity import Removed
from kvstore.node.disk.maintenance import MaintenanceSettings
from kvstore.node.features import SUPPORTED
from kvstore.types import META_SHARD, NodeId, ShardId
from tests.sim.checks.at_rest import unrest
from tests.sim.clients.caller import Caller
from tests.sim.clients.crowd import Stage
from tests.sim.runs.bad_day import emergency
from tests.sim.runs.bad_day.changes import Changes
from tests.sim.runs.bad_day.full_disks import FullDisks
from tests.sim.runs.bad_day.leases import Leases
from tests.sim.runs.bad_day.oracle import Oracle
from tests.sim.runs.scenario import START_S, Outcome, Scenario
from tests.sim.stages.splits import unfinished_splits
from tests.sim.world.cluster import Process, SimCluster

WRITE_GAP_S = 0.25
RESET_GAP_S = 3.0
REST_S = 90.0
LOOK_S = 0.25
FULL_DISKS_SHARE = 0.25
UNKNOWN_REMOVAL_SHARE = 0.15
LEASES_SHARE = 0.5


class BadDay(Scenario):
    """An aim's `faults` may name `old repair`, `join`, `split`, `missed seal`, `absence`, `long absence`,
    `move`, `crash`, `all replicas`, `damage`, `late return`, `unknown removal`, `full disk` and
    `leases`."""

    def __init__(self, seed: int, **how: Any) -> None:
        # Raft's invariants do not hold across a recovery. The other scenarios check them.
        super().__init__(seed, **how | {"check_invariants": False})
        self.faults.fired.clear()
        # Only a delete that copies its value has to be paced on a full disk.
        self.keeps_values_in_heads = seed % 2 == 1
        level = self.rng.choice((OLDEST, SUPPORTED))
        by_seed = level == SUPPORTED and Random(f"{seed}/leases").random() < LEASES_SHARE
        self._leases = Leases(self) if self.aim.has("leases", by_seed=by_seed) else None
        for machine in self.cluster.machines.values():
            machine.supported = level
        self.cluster.maintenance = self.rng.choice((MaintenanceSettings(flush_after_s=1.0), _SHORT_LOGS))
        self.oracle = Oracle(self.cluster, self.failures)
        self.lost: list[NodeId] = []
        """The nodes that are gone for good, with their disks."""
        self.loses_all_replicas = self.has("all replicas", 0.15)
        self.is_calm = False
        """Nothing is written, and no link is reset."""
        self._names = (NodeId(f"n{number}") for number in count(len(self.cluster.machines) + 1))
        self._keys = (f"k{number}" for number in count())
        has_full_disks = self.aim.has("full disk", by_seed=Random(f"{seed}/full").random() < FULL_DISKS_SHARE)
        self._full_disks = FullDisks(self) if has_full_disks else None
        by_seed = Random(f"{seed}/removal").random() < UNKNOWN_REMOVAL_SHARE
        self.has_unknown_removal = self.aim.has("unknown removal", by_seed=by_seed)
        """The recovery goes through a node that was removed while it was down."""

    def _make_cluster(self) -> SimCluster:
        cluster = SimCluster(self.world, self.rng.choice((3, 3, 3, 4)), self.rng.choice((1, 1, 2)))
        placement = PlacementSettings(moves_max=4, down_s=1.0, replace_s=5.0, transfer_s=2.0)
        cluster.config = replace(cluster.config, placement=placement)
        return cluster

    def _make_stage(self) -> Stage:
        return Stage(self.cluster, self.history, splits=False)

    def _make_clients(self, stage: Stage) -> list[Caller]:
        return []

    def _watch(self, process: Process) -> None:
        self.oracle.watch(process)

    def _on_exit(self, process: Process, error: BaseException) -> None:
        self.world.note(f"{process.name} exits: {error!r}")
        if not isinstance(error, Removed) or process.name not in self.lost:
            self.errors.append(f"{process.name} stopped with {error!r}")

    def outcome(self) -> Outcome:
        written = len(self.oracle.acknowledged)
        return replace(super().outcome(), operations=written, acknowledged=written)

    # ---- the day ---------------------------------------------------------------------------------

    def _run(self) -> None:
        self.cluster.start_all()
        if not self.wait(self.cluster.has_all_leaders, START_S):
            self.errors.append("the cluster did not start")
            return
        self._write(Random(f"{self.seed}/writes"))
        self._reset_links(Random(f"{self.seed}/resets"))
        self.sleep(1.0)
        if self._full_disks is not None:
            self._full_disks.run()
            if not self.failures and self.come_to_rest():
                self._check_outcome()
            return
        if self._leases is not None:
            self._leases.start()
        for part in (self._repair_long_before, Changes(self).run, self._lose_majority, self._recover):
            if not self.failures:
                part()

    def _repair_long_before(self) -> None:
        if self.has("old repair", 0.2):
            emergency.damage_and_repair(self, self.someone(), ("log",))
            self.come_to_rest()

    def _lose_majority(self) -> None:
        """The nodes that are down survive, and come back with what they have missed."""
        cluster, rng = self.cluster, self.rng
        running = sorted(cluster.processes)
        shards = [META_SHARD, *cluster.shard_map.shards]
        holders = self._holders(rng.choice(shards))
        if self.has_unknown_removal:
            victims = [name for name in running if name in cluster.config.node_ids()]
        elif self.loses_all_replicas:
            # By preference those of a shard whose loss leaves a copy of the meta shard.
            apart = [each for each in map(self._holders, shards) if {*self._holders(META_SHARD)} - {*each}]
            victims = rng.choice(apart or [holders])
        elif rng.random() < 0.7 or len(holders) < 2:
            # The loss of the oldest nodes leaves the survivors that know least of each other.
            victims = running[:2]
        else:
            victims = rng.sample(holders, 2)
        for name in victims[: len(cluster.machines) - 1]:
            self.note("lost", name)
            cluster.kill(name, power_loss=True)
            del cluster.machines[name]
            self.lost.append(name)
        self.sleep(0.1)

    def _holders(self, shard: ShardId) -> list[NodeId]:
        processes = sorted(self.cluster.processes.items())
        return [name for name, process in processes if shard in process.node.host.replicas]

    def _key_count(self, name: NodeId) -> int:
        process = self.cluster.processes.get(name)
        replicas = () if process is None else process.replicas()
        return sum(each.machine.key_count for each in replicas if each.shard != META_SHARD)

    def _recover(self) -> None:
        cluster, rng = self.cluster, self.rng
        survivors = sorted(cluster.machines)
        if len(survivors) > 1 and self.has("damage", 0.25):
            name = max(survivors, key=self._key_count) if rng.random() < 0.8 else rng.choice(survivors)
            emergency.damage_and_repair(self, name, ("log", "log", "tablets", "mount"))
        late = []
        if self.has_unknown_removal or (len(survivors) > 1 and self.has("late return", 0.3)):
            late = [name for name in survivors[1:] if name not in cluster.config.node_ids()]
        for name in late:
            self.stop(name)
        self.oracle.take_stock()
        for name in survivors:
            if name not in late:
                self.start(name)
        if not emergency.recover(self):
            return
        if late := [name for name in late if name not in cluster.processes]:
            self.oracle.excuse(late)
            for name in late:
                self.start(name)
            self.sleep(3.0)
            if not emergency.recover(self):
                return
        if self._leases is not None:
            self._leases.forget_earlier()
        emergency.replace_lost_nodes(self)
        if self.come_to_rest():
            self._check_outcome()
            if self._leases is not None:
                self._leases.check()

    def _check_outcome(self) -> None:
        self.is_calm = True
        for shard in self.cluster.shard_map.shards:
            key = self.cluster.key_in(shard, "last")
            if not any(self.ask(self.someone(), "PUT", f"/v1/kv/{key}")[0] in (200, 201) for _ in range(3)):
                self.failures.append(f"shard {shard} takes no write")
        status, listed = self.ask(self.someone(), "GET", "/v1/kv?prefix=k&limit=10000")
        if status != 200:
            self.failures.append(f"the keys cannot be listed: {listed}")
            return
        self.oracle.check({item["key"] for item in listed["items"]})
        for shard in self.cluster.state_hashes():
            self._compare_contents(shard)

    # ---- in the background -----------------------------------------------------------------------

    def _write(self, rng: Random) -> None:
        """Each key is written once, so that a copy with more of the log has all keys of one with less."""
        self.world.after(rng.uniform(0, 2 * WRITE_GAP_S), self._write, rng)
        if self.is_calm or not self.cluster.processes:
            return
        key = next(self._keys)

        def answered(response: Response | None) -> None:
            if response is not None and response.status == 201:
                self.oracle.acknowledge(key)

        name = rng.choice(sorted(self.cluster.processes))
        self.cluster.request(name, "PUT", f"/v1/kv/{key}", {"KV-Timeout": "1s"}, b"v", answered)

    def _reset_links(self, rng: Random) -> None:
        self.world.after(rng.uniform(0, 2 * RESET_GAP_S), self._reset_links, rng)
        if not self.is_calm and len(self.cluster.processes) > 1:
            one, other = rng.sample(sorted(self.cluster.processes), 2)
            self.note("reset", f"{one} {other}")
            self.cluster.reset_links(one, other, rng.choice((0.01, 0.05, 0.5)))

    # ---- for the parts of the day ----------------------------------------------------------------

    def has(self, fault: str, share: float) -> bool:
        return self.aim.has(fault, by_seed=self.rng.random() < share)

    def note(self, fault: str, detail: object = "") -> None:
        self.faults.fired[fault] = self.faults.fired.get(fault, 0) + 1
        self.world.note(f"{fault} {detail}")

    def sleep(self, seconds: float) -> None:
        self.world.run_until(self.world.now + seconds)

    def wait(self, condition: Callable[[], object], limit_s: float, every_s: float = 0.02) -> bool:
        return self.world.run_while(lambda: not condition(), limit_s, every_s)

    def someone(self) -> NodeId:
        return self.rng.choice(sorted(self.cluster.processes))

    def ask(
        self, name: NodeId, method: str, target: str, body: object = None, limit_s: float = 5.0
    ) -> tuple[int, Any]:
        """The status and the decoded body of the answer. The status is 0 if there was none."""
        answers: list[Response | None] = []
        headers = {"Content-Type": "application/json", "KV-Timeout": f"{int(limit_s * 1000)}ms"}
        content = b"" if body is None else msgspec.json.encode(body)
        process = self.cluster.processes.get(name)
        self.cluster.request(name, method, target, headers, content, answers.append)
        self.wait(lambda: answers or self.cluster.processes.get(name) is not process, limit_s + 3, 0.0)
        if not answers or answers[0] is None:
            return 0, {}
        self.world.note(f"{name} {method} {target} {body}: {answers[0].status} {answers[0].body[:600]!r}")
        return answers[0].status, msgspec.json.decode(answers[0].body or b"{}")

    def stop(self, name: NodeId) -> None:
        if name in self.cluster.processes:
            self.cluster.kill(name, power_loss=self.rng.random() < 0.5)

    def start(self, name: NodeId) -> None:
        """The other nodes find a node that was down only when they next dial it."""
        if name in self.cluster.machines and name not in self.cluster.processes:
            for other in sorted(self.cluster.processes):
                self.cluster.reset_links(name, other, self.rng.choice((0.01, 0.01, 2.0)))
            self.cluster.start(name)

    def join(self) -> None:
        """Add a node with a new name. It never starts if the cluster does not admit it."""
        name, statuses = next(self._names), []
        self.note("join", name)
        while len(statuses) < 5 and name not in self.cluster.machines:
            asked = len(statuses)
            self.cluster.join(name, self.someone(), statuses.append)
            self.wait(lambda asked=asked: len(statuses) > asked, 10.0, 0.0)

    def come_to_rest(self) -> bool:
        def complaints() -> list[str]:
            return unrest(self.cluster) or unfinished_splits(self.cluster, self.cluster.shard_map.count)

        if not self.wait(lambda: not complaints(), REST_S, LOOK_S):
            self.failures += ["the cluster does not come to rest", *complaints()]
            return False
        self.oracle.damaged.clear()
        return True


_SHORT_LOGS = MaintenanceSettings(
    memory_log_bytes_max=1_000, unflushed_bytes_max=500, flush_after_s=1.0, segments_max=1, kept_bytes_max=0
)
"""A replica that has missed a few seconds needs a snapshot."""
