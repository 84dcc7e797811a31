"""kvctl audit."""

import pytest

from kvstore.node.telemetry import audit
from tests.support.live_cluster import LiveCluster
from tests.unit.cli.conftest import Run


def test_a_pipe_learns_of_older_lines_unless_it_chose_the_limit(
    run: Run, cluster: LiveCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(audit, "BURST_LINES_MAX", 100)
    for number in range(51):
        cluster.ask("DELETE", f"/v1/kv?prefix={number}&confirm=*")
    assert "these are the newest 50 lines" in run("audit").stderr
    assert [run("audit", *each).stderr for each in (["-q"], ["-n", "1"], ["-n", "50"])] == [""] * 3
