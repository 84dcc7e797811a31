import json

import pytest

from kvstore.cli.cluster import can_stop
from tests.support.live_cluster import LiveCluster, problem
from tests.unit.cli.conftest import Run, cluster_of


def test_the_only_copy_is_not_waited_for(run: Run) -> None:
    refused = run("node", "can-stop", "n1", "--wait", "-o", "json")
    assert refused.exit_code == 4
    assert {each["reason"] for each in json.loads(refused.stdout)["shards"]} == {"single_copy"}


def test_an_unknown_node_is_an_error(run: Run) -> None:
    refused = run("node", "can-stop", "n9", "--wait")
    assert refused.exit_code == 1
    assert "there is no node n9" in refused.stderr


@cluster_of(3)
def test_nodes_of_an_earlier_release_are_passed_over(run: Run, cluster: LiveCluster) -> None:
    refusals = [problem(404, "not-found")] * 6
    cluster.before = lambda seen: refusals.pop() if refusals and "can-stop" in seen.target else None
    assert "earlier release" in run("node", "can-stop", "n1").stderr
    assert run("node", "can-stop", "n1").exit_code == 0


def test_not_yet_is_exit_code_7_unless_it_is_waited_out(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    no = {"can_stop": False, "should_wait": True, "shards": [{"shard": 2, "detail": "n3 is behind"}]}
    no["behind"] = [{"node": "n3", "bytes": 5_000_000, "gaining": True}]
    answers = [no, no, no, {"can_stop": True, "should_wait": False, "shards": []}]
    monkeypatch.setattr(can_stop, "POLL_S", 0)
    monkeypatch.setattr(can_stop, "_ask", lambda *_: answers.pop(0))
    assert run("node", "can-stop", "n1").exit_code == 7
    waited = run("node", "can-stop", "n1", "--wait")
    assert (waited.exit_code, waited.stderr.count("shard 2: n3 is behind"), answers) == (0, 1, [])
    assert "n3 lacks 5.0 MB, and is catching up" in waited.stderr
