"""Planted bugs of Redis commands that are staged in several entries."""

from collections.abc import Iterator
from unittest.mock import patch

from kvstore.node.replication.replica import Replica
from kvstore.store.ops import OPS
from kvstore.store.redis import apply
from kvstore.store.redis.ops import STAGE_WRITES, StageWrites, Write
from tests.sim.planted.plant import planted
from tests.sim.runs.aim import Aim


@planted(
    0,
    "each part of a large command takes effect when it is staged",
    aim=Aim("together", ("staging",), nodes=3),
    sign="has a part of a large command",
)
def staged_parts_take_effect() -> Iterator[None]:
    stage = OPS[STAGE_WRITES]

    def at_once(batch, op):
        yield from apply._apply_write(batch, Write(op.term, 0, {}, op.writes, []))
        return stage.apply(batch, StageWrites(op.term, op.number, {}, {}, []))

    with patch.dict(OPS, {STAGE_WRITES: stage._replace(apply=at_once)}):
        yield


@planted(
    0,
    "keys expire during every run of a command that reads them all",
    shown_by="tests/sim/stories/redis/test_large_commands.py::test_keys_that_keep_expiring_do_not_starve_it",
    sign="starved",
)
def expiry_starves_large_command() -> Iterator[None]:
    never_held = property(lambda replica: 0.0, lambda replica, until: None)
    with patch.object(Replica, "expiry_held_until", never_held, create=True):
        yield
