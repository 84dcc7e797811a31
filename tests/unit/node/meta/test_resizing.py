"""Which numbers of shards and replicas a cluster accepts."""

from typing import Any

import pytest

from kvstore.errors import InvalidArgument, KvError, NodeRefused
from kvstore.placement.splits import Splits
from kvstore.types import META_SHARD
from tests.sim.stages.resizing import begin, progress, result_of
from tests.sim.stages.script import N1, N2, N3, Script
from tests.support.shares import few_rows


def change(script: Script, **numbers: Any) -> None:
    result_of(script, script.process(N1).node.control.resizing.set(script.world.now + 2.0, **numbers))


@pytest.fixture(scope="module")
def unchanged() -> Script:
    return begin(shards=2)


@pytest.mark.parametrize(
    ("numbers", "error", "message"),
    few_rows(
        [
            ({}, InvalidArgument, "nothing to change"),
            ({"shards": 0}, InvalidArgument, "power of two from 1 to 4096, or auto, found 0"),
            ({"shards": 6}, InvalidArgument, "power of two"),
            ({"shards": 8192}, InvalidArgument, "power of two"),
            ({"shards": 1}, InvalidArgument, "expected at least 2, found 1"),
            ({"replication": 2}, InvalidArgument, "odd number from 1 to 9, found 2"),
            ({"replication": -1}, InvalidArgument, "odd number"),
            ({"replication": 11}, InvalidArgument, "odd number"),
            ({"replication": 1}, InvalidArgument, "--force"),
            (
                {"replication": 5, "force": True},
                NodeRefused,
                r"needs 5 members, and there are 3 \(n1, n2, n3\)",
            ),
            ({"shards": 4, "replication": 5}, NodeRefused, "needs 5 members"),
            ({"shards": 3, "replication": 1, "force": True}, InvalidArgument, "power of two"),
        ],
        3,
    ),
)
def test_a_refused_change_records_nothing(
    unchanged: Script, numbers: dict[str, Any], error: type[KvError], message: str
) -> None:
    with pytest.raises(error, match=message):
        change(unchanged, **numbers)
    unchanged.run(0.3)
    cluster_map = unchanged.process(N1).node.cluster_map
    assert (cluster_map.splits, cluster_map.settings.replication) == (Splits(), 3)


@pytest.mark.slow
def test_an_accepted_change_shows_in_the_progress_at_once() -> None:
    script = begin(shards=2)
    assert progress(script).is_done
    change(script, shards=8, replication=1, force=True)
    found = progress(script)
    assert (found.shards, found.shards_wanted, found.replication) == (2, 8, 1)
    assert len(found.replication_pending) == 3
    assert not found.is_done


@pytest.mark.slow
def test_the_replication_is_not_lowered_while_a_voter_is_down_even_by_force() -> None:
    script = begin()
    script.lead(N2, 0, META_SHARD)
    script.kill(N3)
    with pytest.raises(NodeRefused, match="shard 0 lacks its replica on n3"):
        change(script, replication=1, force=True)


@pytest.mark.slow
def test_the_replication_cannot_change_without_automatic_moves() -> None:
    script = begin(moves_max=0)
    change(script, replication=3)
    with pytest.raises(InvalidArgument, match="moves_max is 0"):
        change(script, replication=1, force=True)
