"""shard move: one request, then looking until the replica has moved."""

import json

from tests.support.fake_cluster import Answer, FakeCluster, Seen
from tests.unit.cli.conftest import Run

STARTED = {"shard": 1, "from": "n1", "to": "n4", "homes": ["n4", "n2"], "done": False}
COPYING = {"from": "n1", "to": "n4", "step": "copying", "copied_bytes": 5, "total_bytes": 20}


def shard(*roles: tuple[str, str], **more: object) -> dict[str, object]:
    return {"id": 1, "replicas": [{"node": node, "role": role} for node, role in roles], **more}


def test_a_move_waits_until_the_new_replica_votes_and_the_old_is_out(run: Run, cluster: FakeCluster) -> None:
    rows = [
        shard(("n1", "follower"), ("n2", "leader")),
        shard(("n1", "follower"), ("n2", "leader"), ("n4", "learner")),
        shard(("n2", "leader"), ("n4", "follower")),
    ]
    asked: list[tuple[str, object]] = []

    def answer(seen: Seen) -> Answer | None:
        if seen.method == "POST":
            asked.append((seen.target, json.loads(seen.body)))
            return Answer(202, STARTED)
        return Answer(200, rows.pop(0))

    cluster.before = answer
    done = run("shard", "move", "1", "--from", "n1", "--to", "n4", "-o", "json")
    assert done.exit_code == 0
    assert json.loads(done.stdout) == STARTED | {"done": True}
    assert asked == [("/v1/shards/1/move", {"from": "n1", "to": "n4"})]
    assert rows == []


def test_a_move_that_takes_longer_exits_6_and_says_that_it_goes_on(run: Run, cluster: FakeCluster) -> None:
    there = shard(("n1", "leader"), ("n4", "learner"))
    cluster.before = lambda seen: Answer(202, STARTED) if seen.method == "POST" else Answer(200, there)
    late = run("shard", "move", "1", "--from", "n1", "--to", "n4", "--timeout", "300ms")
    assert late.exit_code == 6
    assert "still moving to n4 after 0.3 s" in late.stderr
    assert "continues in the background" in late.stderr


def test_a_move_need_not_be_waited_for(run: Run, cluster: FakeCluster) -> None:
    cluster.before = lambda seen: Answer(202, STARTED)
    done = run("shard", "move", "meta", "--from", "n1", "--to", "n4", "--no-wait", "-o", "json")
    assert done.exit_code == 0
    assert json.loads(done.stdout) == STARTED


def test_the_list_shows_who_is_on_the_way(run: Run, cluster: FakeCluster) -> None:
    cluster.before = lambda seen: Answer(200, {"shards": [shard(("n1", "leader"), moves=[COPYING])]})
    shown = run("shard", "ls", "-o", "table")
    assert shown.exit_code == 0
    assert "n1>n4 copying 25 %" in shown.stdout


def test_the_status_shows_moves_with_the_time_left(run: Run, cluster: FakeCluster) -> None:
    cluster.before = lambda seen: Answer(
        200, {"moving": [{"id": 3, "moves": [COPYING | {"left_ms": 64_200}]}]}
    )
    assert "shard 3 n1>n4 copying 25 % (1:05 left)" in run("cluster", "status", "-o", "table").stdout
