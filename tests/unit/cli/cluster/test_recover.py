import json
from typing import Any

import pytest

from kvstore.types import META_SHARD
from tests.support.live_cluster import Answer, LiveCluster, Seen
from tests.unit.cli.conftest import Run, cluster_of

LOST = [
    {"shard": META_SHARD, "node": "n1", "keys": 4, "silent_s": None, "aside": []},
    {"shard": 0, "node": "n1", "keys": 900, "silent_s": 12.0, "aside": ["n4"]},
]
TORN = {"txn": "00ff", "done": [1], "lost": [0], "keys": ["account-7"], "certain": True}


class Steps:
    """Answers the requests for recovery steps, and records them."""

    def __init__(self, cluster: LiveCluster, lost: list[Any] = LOST, torn: list[Any] | None = None) -> None:
        self.seen: list[dict[str, Any]] = []
        self._lost, self._torn = lost, torn or []
        self.opened = Answer(200, {"leases": None})
        cluster.before = self._answer

    def _answer(self, seen: Seen) -> Answer | None:
        if seen.target != "/v1/cluster/recover":
            return None
        step = json.loads(seen.body)
        self.seen.append(step)
        if step["step"] == "open":
            return self.opened
        is_settled = step["step"] == "settle"
        is_planned = step["step"] in ("plan", "take")
        rows = {"shards": self._lost if is_planned else [], "unsettled": []}
        return Answer(200, rows | {"torn": self._torn if is_settled else []})

    def names(self) -> list[str]:
        return [step["step"] for step in self.seen]


def test_without_yes_the_plan_is_shown_and_nothing_is_done(run: Run, cluster: LiveCluster) -> None:
    steps = Steps(cluster)
    shown = run("cluster", "recover", "--dead", "n2,n3")
    assert (shown.exit_code, steps.names()) == (0, ["plan"])
    assert steps.seen[0]["dead"] == ["n2", "n3"]
    header, meta, shard = shown.stdout.splitlines()
    assert header.split() == ["SHARD", "GOES", "ON", "FROM", "KEYS", "COMPLETE", "UNTIL", "PUT", "ASIDE"]
    assert meta.split() == ["meta", "n1", "4", "unknown", "-"]
    assert (shard.split()[:3], shard.split()[4]) == (["0", "n1", "900"], "n4")
    assert "switch off n2, n3 for good, then add --yes" in shown.stderr


def test_a_wrong_copy_is_warned_of_and_can_be_avoided(run: Run, cluster: LiveCluster) -> None:
    steps = Steps(cluster, [LOST[0], LOST[1] | {"wrong": True}])
    warning = "n1's copy of shard 0 is known to have wrong records: "
    assert warning + "--avoid-wrong" in run("cluster", "recover", "-o", "json").stderr
    assert warning + "no better copy" in run("cluster", "recover", "--avoid-wrong", "--yes").stderr
    assert [step.get("avoid_wrong") for step in steps.seen[:3]] == [False, True, True]


def test_with_yes_it_is_done_and_torn_transactions_are_listed(run: Run, cluster: LiveCluster) -> None:
    steps = Steps(cluster, torn=[TORN])
    done = run("cluster", "recover", "--dead", "n2,n3", "--yes")
    assert (done.exit_code, steps.names()) == (0, ["plan", "take", "settle", "open"])
    assert steps.seen[3]["revision"] > 1 << 50
    assert done.stdout.splitlines()[-1].split() == ["00ff", "1", "0", "account-7", "yes"]
    assert "1 transactions have lost a part" in done.stderr
    document = json.loads(run("cluster", "recover", "--dead", "n2,n3", "--yes", "-o", "json").stdout)
    assert (document["shards"], document["torn"]) == (LOST, [TORN])


@pytest.mark.parametrize("form", ["table", "json"])
def test_torn_transactions_are_listed_although_the_last_step_fails(
    run: Run, cluster: LiveCluster, form: str
) -> None:
    Steps(cluster, torn=[TORN]).opened = Answer(400, {"code": "invalid-argument", "detail": "no"})
    failed = run("cluster", "recover", "--dead", "n2,n3", "--yes", "-o", form)
    assert failed.exit_code != 0
    assert "account-7" in failed.stdout


@pytest.mark.parametrize(
    ("leases", "said"),
    [
        ((3, 1, None), "deleted: 3; leases revoked again: 1\nnothing else to recover"),
        ((0, 0, "a reason"), "were not looked for: a reason\nnothing to recover"),
    ],
)
def test_the_work_on_leases_is_reported(run: Run, cluster: LiveCluster, leases: Any, said: str) -> None:
    fields = dict(zip(("deleted_keys", "revoked_leases", "skipped"), leases, strict=True))
    Steps(cluster, lost=[]).opened = Answer(200, {"leases": fields})
    assert said in run("cluster", "recover", "--yes").stderr


@pytest.mark.slow
@cluster_of(3)
def test_where_nothing_is_lost_nothing_is_settled(run: Run, cluster: LiveCluster) -> None:
    cluster.stop("n2")
    cluster.advance(15)
    shown = run("cluster", "recover", "--dead", "n2", "--yes")
    steps = [json.loads(seen.body)["step"] for seen in cluster.requests("POST", "/v1/cluster/recover")]
    assert (shown.exit_code, shown.stdout, steps) == (0, "", ["plan", "open"])
    assert "every shard has a majority" in shown.stderr


def test_shards_that_wait_for_a_leader_are_not_asked_for_their_leases(run: Run, cluster: LiveCluster) -> None:
    steps = Steps(cluster, lost=[])
    shards = Answer(200, {"shards": [{"id": 0, "leader": None}]})
    cluster.before = lambda seen: shards if seen.target == "/v1/shards" else steps._answer(seen)
    shown = run("cluster", "recover", "--dead", "n2", "--yes")
    assert (shown.exit_code, steps.names()) == (0, ["plan"])
    assert "kvctl doctor" in shown.stderr
    assert "lost leases were not looked for: a shard has no leader; repeat" in shown.stderr


@pytest.mark.slow
@cluster_of(3)
def test_a_refusal_exits_7(run: Run, cluster: LiveCluster) -> None:
    refused = run("cluster", "recover", "--dead", "n2", "--yes")
    assert refused.exit_code == 7
    assert "n2 answers" in refused.stderr


def test_no_node_need_be_dead(run: Run, cluster: LiveCluster) -> None:
    steps = Steps(cluster)
    shown = run("cluster", "recover")
    assert (shown.exit_code, steps.seen[0]["dead"]) == (0, [])
    assert "nothing is changed yet: add --yes" in shown.stderr


def test_all_nodes_of_a_repeated_option_are_dead(run: Run, cluster: LiveCluster) -> None:
    steps = Steps(cluster)
    run("cluster", "recover", "--dead", "n2", "--dead", "n3, n4")
    assert steps.seen[0]["dead"] == ["n2", "n3", "n4"]


def test_a_shard_without_a_copy_is_refused_and_points_to_a_backup(run: Run, cluster: LiveCluster) -> None:
    steps = Steps(cluster, lost=[*LOST, {"shard": 3, "node": None, "keys": 0, "silent_s": None, "aside": []}])
    refused = run("cluster", "recover", "--dead", "n2", "--yes")
    assert (refused.exit_code, steps.names()) == (7, ["plan"])
    assert "no copy is left of shard 3" in refused.stderr
    assert "backup restore" in refused.stderr
    assert "--yes" not in run("cluster", "recover", "--dead", "n2").stderr
