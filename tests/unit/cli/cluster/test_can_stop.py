import json

import pytest

from kvstore.cli.cluster import can_stop
from tests.support.live_cluster import Answer, LiveCluster
from tests.unit.cli.conftest import Run


def test_the_only_copy_is_not_waited_for(run: Run) -> None:
    refused = run("node", "can-stop", "n1", "--wait", "-o", "json")
    assert refused.exit_code == 4
    assert {each["reason"] for each in json.loads(refused.stdout)["shards"]} == {"single_copy"}


def test_an_unknown_node_is_an_error(run: Run) -> None:
    refused = run("node", "can-stop", "n9", "--wait")
    assert refused.exit_code == 1
    assert "there is no node n9" in refused.stderr


def test_not_yet_is_exit_code_7_unless_it_is_waited_out(
    run: Run, cluster: LiveCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    no = {"can_stop": False, "should_wait": True, "shards": [{"shard": 2, "detail": "n3 is behind"}]}
    no["behind"] = [{"node": "n3", "bytes": 5_000_000, "gaining": True}]
    answers = [no, no, no, {"can_stop": True, "should_wait": False, "shards": []}]
    monkeypatch.setattr(can_stop, "POLL_S", 0)
    cluster.before = lambda seen: Answer(200, answers.pop(0))
    assert run("node", "can-stop", "n1").exit_code == 7
    waited = run("node", "can-stop", "n1", "--wait")
    assert (waited.exit_code, waited.stderr.count("shard 2: n3 is behind"), answers) == (0, 1, [])
    assert "n3 lacks 5.0 MB, and is catching up" in waited.stderr
