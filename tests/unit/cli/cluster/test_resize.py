"""kvctl cluster set, and its progress in cluster status."""

import json
import logging
from itertools import count
from types import SimpleNamespace

import pytest

from kvstore.base.config.settings import PlacementSettings
from kvstore.cli.cluster import resize
from kvstore.cli.monitoring import doctor
from tests.support.live_cluster import Answer, LiveCluster
from tests.unit.cli.conftest import Run, cluster_of

WITH_ONE_COPY = cluster_of(3, replication=1, placement=PlacementSettings())
WITH_THREE_COPIES = cluster_of(3, replication=3, placement=PlacementSettings())


@pytest.fixture(autouse=True)
def _quick(cluster: LiveCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    """Advance the cluster's clock by a second between two polls of kvctl."""
    monkeypatch.setattr(resize, "POLL_S", 0.001)
    cluster.after = lambda seen: cluster.advance(1) if seen.target == "/v1/cluster" else None


@pytest.mark.slow
@WITH_ONE_COPY
def test_both_numbers_change_and_the_change_is_audited(run: Run, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO, "kvstore.audit")
    done = run("cluster", "set", "--shards", "8", "--replication", "3", "--wait", "-o", "json")
    assert json.loads(done.stdout) == {
        "shards": 8, "shards_wanted": 8, "shards_auto": False, "replication": 3, "resizing": False
    }  # fmt: skip
    shards = json.loads(run("shard", "ls", "-o", "json").stdout)["shards"]
    assert [each["id"] for each in shards] == [*range(4, 12)]
    assert all(len(each["replicas"]) >= 3 for each in shards)
    assert '{"audit":"cluster set","user":null,"from":"127.0.0.1","shards":8,"replication":3,' in caplog.text
    assert (
        "shard 1 was split into 6 and 7; shards are 4 to 11"
        in run("shard", "transfer", "1", "--to", "n1").stderr
    )


@pytest.mark.slow
@WITH_THREE_COPIES
def test_status_and_doctor_name_the_node_that_a_split_waits_for(
    run: Run, cluster: LiveCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(doctor, "INTERVAL_S", 0)
    monkeypatch.setattr(
        resize, "time", SimpleNamespace(monotonic=count(0, 20).__next__, sleep=lambda _: None)
    )
    assert run("cluster", "set", "--shards", "4", "--wait").exit_code == 0
    cluster.stop("n3")
    assert run("cluster", "set", "--shards", "8").exit_code == 0
    cluster.advance(8)
    late = run("cluster", "set", "--shards", "8", "--wait", "--timeout", "30s")
    assert (late.exit_code, "4 of 8 shards" in late.stderr) == (6, True)
    shown = run("cluster", "status").stdout
    assert "resizing               4 of 8 shards" in shown
    assert "waits for its replica on n3" in shown
    checks = {each["check"]: each for each in json.loads(run("doctor", "-o", "json").stdout)["checks"]}
    assert (checks["splits"]["state"], "n3" in checks["splits"]["found"]) == ("warning", True)


@pytest.mark.slow
@WITH_THREE_COPIES
def test_what_cannot_be_is_refused_and_changes_nothing(run: Run, cluster: LiveCluster) -> None:
    for arguments, message in {
        "": "expected --shards, --replication or both",
        "--shards 12": "expected a power of two up to 4096, or auto, found '12'",
        "--shards 8 --force": "--force goes with --replication",
        "--shards 2": "never merged",
        "--shards 8 --replication 2": "expected an odd number",
        "--replication 5": "needs 5 members",
        "--replication 1": "--force",
    }.items():
        refused = run("cluster", "set", *arguments.split())
        assert (refused.exit_code != 0, message in refused.stderr) == (True, True), refused.stderr
    status = cluster.ask("GET", "/v1/cluster")
    assert (status["shards_wanted"], status["replication"], status["resizing"]) == (4, 3, False)
    assert json.loads(run("cluster", "set", "--shards", "auto", "-o", "json").stdout)["shards_auto"]


def test_a_change_that_is_replaced_meanwhile_does_not_count_as_done(run: Run, cluster: LiveCluster) -> None:
    answer = Answer(200, cluster.ask("GET", "/v1/cluster"))
    cluster.before = lambda seen: answer if seen.method == "GET" else None
    replaced = run("cluster", "set", "--shards", "8", "--wait")
    assert (replaced.exit_code, "a later change has set 4 shards" in replaced.stderr) == (1, True)
