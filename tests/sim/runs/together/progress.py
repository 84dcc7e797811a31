"""The check of *progress*: in a mended cluster, background work ends while the load goes on.

The load is the seed's clients, and a bulk loader whose commands are staged. To save time, a seed checks only
one of the `JOBS` whose parts it has drawn.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from unittest.mock import patch

from kvstore.store.redis.space import prefix_of
from kvstore.store.splits.copier import Copier
from kvstore.types import ShardId, node_of
from tests.sim.checks.membership import unmet_placements
from tests.sim.runs.together.harm import TAKEN_AWAY
from tests.sim.runs.together.part import Part
from tests.sim.stages.splits import unfinished_splits
from tests.sim.world.large_commands import STAGED_BYTES, small_parts
from tests.sim.world.threads import sleep

PROGRESS_S = 30.0
PAUSE_S = 0.2
"""Between two commands of the loader, and between two looks at the job."""
BULK = [f"bulk{number}" for number in range(24)]
SPLIT_SHARDS_MAX = 2
"""Splitting more would take as much processor time as the rest of the seed."""
_STEP = Copier.step

type Job = Iterator[None]
"""Yields until its work has ended."""


class Progress(Part):
    _loaded_count = 0

    def check(self, drawn: list[str]) -> None:
        shard = self.cluster.shard_map.shard_of(prefix_of(0))
        count = len(self.harm.voters[shard])
        is_possible = {
            "move": count < len(self.cluster.machines),
            "repair": count >= 3,
            "split": self.cluster.shard_map.count <= SPLIT_SHARDS_MAX,
        }
        if not (names := [each for each in JOBS if each in drawn and is_possible.get(each, True)]):
            return
        name, until = self.rng.choice(names), self.world.now + PROGRESS_S
        self.world.note(f"progress: a {name} of shard {shard} begins")
        self.is_busy = True
        self.site.cleanup.enter_context(small_parts())
        self.site.program.spawn(self._load)
        with _slow_copies():
            for what, job in (
                (f"a large command before a {name}", self._next_load()),
                (f"a {name}", JOBS[name](self, shard)),
                (f"a large command after a {name}", self._next_load()),
            ):
                if not self._ends(job, until):
                    self.harm.fail(f"{what} of shard {shard} does not end under load")
                    break
        self.is_busy = False
        self.world.note(f"progress: the loader stops after {self._loaded_count} commands")
        self.cluster.count(f"progress of a {name}")

    def _ends(self, job: Job, until: float) -> bool:
        for _ in job:
            if self.world.now > until:
                return False
            sleep(PAUSE_S)
        return True

    def _load(self) -> None:
        while self.is_busy:
            value = str(self._loaded_count).zfill(STAGED_BYTES // len(BULK))
            if self.site.redis(self.rng, "MSET", *(word for key in BULK for word in (key, value))):
                self._loaded_count += 1
            sleep(PAUSE_S)

    def _next_load(self) -> Job:
        before = self._loaded_count
        while self._loaded_count == before:
            yield

    def split(self, _: ShardId) -> Job:
        count = 2 * self.cluster.shard_map.count
        while not self.site.ask("PATCH", "/v1/cluster", {"shards": count}):
            yield
        while unfinished_splits(self.cluster, count):
            yield

    def move(self, shard: ShardId) -> Job:
        """The balancer may take a move back, or begin one of its own."""
        before = self.harm.voters[shard]
        holders = [*map(node_of, before)]
        others = sorted(self.cluster.machines.keys() - holders)
        while self.harm.voters[shard] == before:
            if not unmet_placements(self.cluster):
                move = {"from": self.rng.choice(holders), "to": self.rng.choice(others)}
                self.site.ask("POST", f"/v1/shards/{shard}/move", move)
            yield

    def repair(self, shard: ShardId) -> Job:
        lost = self.rng.choice([each for each in self.site.replicas(shard) if each.core.is_voter])
        name, count = node_of(lost.me), len(self.harm.voters[shard])
        self.cluster.processes[name].node.host.halt(lost, TAKEN_AWAY, is_lost=True)
        is_asked = False
        while lost.me in (voters := self.harm.voters[shard]) or len(voters) < count:
            yield
            is_asked = is_asked or bool(self.site.ask("POST", f"/v1/shards/{shard}/rebuild", {"node": name}))

    def scrub(self, shard: ShardId) -> Job:
        run = None
        while True:
            answer = self.site.json("POST", f"/v1/shards/{shard}/verify", {"run": run})
            if (states := {each["state"] for each in answer.get("replicas") or ()}) == {"intact"}:
                return
            run = None if states else answer.get("run")
            yield

    def backup(self, _: ShardId) -> Job:
        while True:
            command = self.site.kvctl("backup", "create", self.site.directory() / "backup")
            while not command.ended.is_set():
                yield
            command.kill()
            if not command.exit_code:
                return


JOBS: dict[str, Callable[[Progress, ShardId], Job]] = {
    name: getattr(Progress, name) for name in ("split", "move", "repair", "scrub", "backup")
}


@contextmanager
def _slow_copies() -> Iterator[None]:
    """As on a real node, the loader writes faster than a split's background slices copy its records."""
    catch_up = Copier._catch_up
    with (
        patch.object(Copier, "step", _STEP),
        patch.object(Copier, "_catch_up", lambda copier, _: catch_up(copier, 1)),
        patch("kvstore.node.splits.driver.REST_S_MIN", PAUSE_S / 10),
    ):
        yield
