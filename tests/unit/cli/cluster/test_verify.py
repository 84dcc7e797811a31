"""kvctl cluster verify --trust says when it has decided nothing, and takes a shard that was split."""

from kvstore.phrases import WRONG
from tests.support.live_cluster import Answer, LiveCluster
from tests.support.status import SHARD
from tests.unit.cli.conftest import Run


def answer_with(cluster: LiveCluster, shard: int, **found: tuple[str, str | None]) -> None:
    """Shard 0 was split into 1 and 2."""
    rows = [
        {"node": node, "state": state, "index": None, "detail": why} for node, (state, why) in found.items()
    ]
    answers = {
        "/v1/shards": Answer(200, {"shards": [SHARD | {"id": 1}, SHARD | {"id": 2}]}),
        f"/v1/shards/{shard}/verify": Answer(200, {"run": 1, "replicas": rows}),
    }
    cluster.before = lambda seen: answers.get(seen.target)


def test_a_trusted_replica_that_was_not_compared_is_named(run: Run, cluster: LiveCluster) -> None:
    answer_with(
        cluster,
        1,
        n1=("differs", "no majority of the replicas agrees"),
        n2=("unchecked", "its node does not answer"),
    )
    done = run("cluster", "verify", "1", "--trust", "n2")
    assert done.exit_code == 7
    assert "n2 cannot be trusted: its node does not answer" in done.stderr


def test_a_shard_that_was_split_is_decided_but_not_rebuilt(run: Run, cluster: LiveCluster) -> None:
    answer_with(cluster, 0, n1=("differs", WRONG), n2=("intact", None))
    assert run("cluster", "verify", "0").exit_code == 2
    done = run("cluster", "verify", "0", "--trust", "n2")
    assert "1 differs" in done.stderr
    assert "shard rebuild" not in done.stderr
