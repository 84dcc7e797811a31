"""Planted bugs of the background work that frees the removed items of Redis' collections."""

from collections.abc import Iterator
from unittest.mock import patch

from kvstore.ports.redis.engine.commands import vacuum
from kvstore.ports.redis.service import sweeps
from kvstore.ports.redis.service.vacuuming import Vacuuming
from tests.sim.planted.plant import planted
from tests.sim.runs.aim import Aim

TRIMMING = Aim("together", ("trimming",), nodes=3)


@planted(
    0, "vacuuming frees a removed member that was added again", aim=TRIMMING, sign="freed what is in use"
)
def vacuuming_frees_returned_member() -> Iterator[None]:
    class Forgetful(vacuum.SortedSet):
        def _has(self, item):
            return False

    with patch.object(vacuum, "SortedSet", Forgetful):
        yield


@planted(0, "only later writes free removed items", aim=TRIMMING, sign="does not free its removed items")
def nothing_is_vacuumed() -> Iterator[None]:
    with patch.object(Vacuuming, "on_tick"):
        yield


@planted(
    0,
    "a delayed slice of a sweep deletes restored members",
    shown_by="tests/sim/stories/backup/test_leftovers.py::test_a_sweep_from_before_a_restore_deletes_nothing",
    sign="lost members",
)
def sweep_outlives_restore() -> Iterator[None]:
    with patch.object(sweeps, "_guard_of", return_value={}):
        yield
