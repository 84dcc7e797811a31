"""After a power cut or a kill at any step, the log recovers everything that was acknowledged."""

from random import Random

import pytest

from kvstore.wal import Quarantined, Record, Recovered, Wal
from tests.support.shares import few
from tests.support.sim_files import Crashed, SimFiles
from tests.support.wal_model import (
    IDENTITY,
    SMALL,
    Chance,
    Model,
)

LOG = "/data/wal"


def _open(disk: SimFiles) -> tuple[Wal, Recovered]:
    return Wal.open(disk, LOG, SMALL, IDENTITY)


class _Run:
    """A log, its model, and the states in which a crash at this moment may leave it."""

    def __init__(self, seed: int) -> None:
        self.rng = Random(seed)
        self.chance = Chance(self.rng)
        self.disk = SimFiles(seed)
        self.model = Model()
        self.allowed = [self.model]
        self.wal, _ = _open(self.disk)

    def act(self) -> None:
        if self.rng.random() < 0.2:
            needed = self.chance.needed(self.model)
            self.model.need(needed)
            self.wal.reclaim(needed)
        else:
            records = self.chance.batch(self.model)
            after = self.model.copy()
            after.apply(records)
            self.allowed = [self.model, after]
            self.wal.append(records)
            self.model, self.allowed = after, [after]

    def act_until_dead(self) -> None:
        while True:
            self.act()

    def restart(self) -> None:
        """Restart after a crash, and continue from whichever allowed state was recovered."""
        self.wal, recovered = _open(self.disk)
        assert recovered.damage == []
        differences = [model.difference(recovered) for model in self.allowed]
        assert None in differences, differences
        self.model = [model for model, each in zip(self.allowed, differences, strict=True) if not each][-1]
        self.allowed = [self.model]


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(6))
def test_power_cut_at_every_step_loses_nothing_acknowledged(seed: int) -> None:
    run = _Run(seed)

    def cut_power_now(step: str, path: str) -> None:
        for each in range(2):
            disk = run.disk.copy()
            disk.crash(Random(run.disk.step_count * 2 + each))
            _, recovered = _open(disk)
            differences = [model.difference(recovered) for model in run.allowed]
            assert None in differences, (step, path, differences)
            assert recovered.damage == []

    run.disk.on_step = cut_power_now
    for _ in range(40):
        run.act()
    assert run.wal.oldest_segment > 1, "the run never dropped a segment"


@pytest.mark.parametrize("seed", few(range(20), 1))
def test_pitfall_14_replicas_come_and_go_through_crashes_without_loss_or_ghosts(seed: int) -> None:
    run = _Run(1000 + seed)
    rng = Random(seed)
    for _ in range(25):
        die_at = run.disk.step_count + rng.randint(1, 60)

        def die(_step: str, _path: str, at: int = die_at) -> None:
            if run.disk.step_count >= at:
                raise Crashed

        run.disk.on_step = die
        with pytest.raises(Crashed):
            run.act_until_dead()
        if rng.random() < 0.3:
            run.disk.kill()
        else:
            run.disk.crash(rng)
        run.restart()
    assert run.wal.oldest_segment > 3


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(6))
def test_marks_are_taken_back_whole_or_not_yet_whenever_power_fails(seed: int) -> None:
    """The records of all replicas stay. Only the quarantine marker is removed, atomically and durably."""
    run = _Run(seed)
    for _ in range(60):
        run.act()
    marked = [each for each, replica in run.model.replicas.items() if not replica.is_destroyed]
    marks: list[Record] = [Quarantined(*each, "a test says so") for each in marked]
    run.wal.append(marks)
    run.model.apply(marks)
    healed = run.model.copy()
    for each in marked[:2]:
        healed.replicas[each].quarantined = None
    run.allowed = [run.model, *_between(run.model, healed)]

    def cut_power_now(step: str, path: str) -> None:
        disk = run.disk.copy()
        disk.crash(Random(run.disk.step_count))
        for _ in range(2):
            wal, recovered = _open(disk)
            wal.close()
            assert None in [model.difference(recovered) for model in run.allowed], (step, path)
            assert recovered.damage == []

    run.disk.on_step = cut_power_now
    run.wal.forget_marks(marked[:2])
    run.disk.on_step = None
    assert healed.difference(_open(run.disk)[1]) is None


def _between(marked: Model, healed: Model) -> list[Model]:
    """The allowed intermediate states: one replica is healed, or all are."""
    found = [healed]
    for each, replica in healed.replicas.items():
        if replica.quarantined != marked.replicas[each].quarantined:
            one = marked.copy()
            one.replicas[each].quarantined = None
            found.append(one)
    return found
