"""kvctl cluster reclaim."""

import json
import urllib.request
from pathlib import Path
from unittest.mock import patch

import pytest

from kvstore.node.backup.change_readers import ChangeReaders
from kvstore.node.disk import reclaim
from tests.support.live_cluster import LiveCluster
from tests.unit.cli.conftest import Run


@pytest.mark.slow
def test_only_a_running_backup_keeps_history_from_a_reclaim(
    run: Run, cluster: LiveCluster, tmp_path: Path
) -> None:
    run("put", "k", "1")
    assert run("backup", "create", str(tmp_path / "b")).exit_code == 0
    run("put", "k", "2")
    done = run("cluster", "reclaim", "-o", "json")
    assert (done.exit_code, json.loads(done.stdout)["kept"]) == (0, []), done.stderr
    urllib.request.urlopen(f"http://{cluster.endpoints[0]}/v1/backup", b"").close()
    run("put", "k", "3")
    held = run("cluster", "reclaim", "--keep-history")
    assert (held.exit_code, "a backup is reading it" in held.stderr) == (7, True)
    assert held.stdout.split()[:4] == ["NODE", "FREED", "USED", "FREE"]


@pytest.mark.slow
def test_a_reclaim_says_what_became_of_a_change_reader_that_is_behind(run: Run) -> None:
    with (
        patch.object(ChangeReaders, "behind", lambda *_: ["mirror-1"]),
        patch.object(reclaim, "CHANGE_READERS_S", 0),
    ):
        spared, forced = run("cluster", "reclaim"), run("cluster", "reclaim", "--force")
    assert (spared.exit_code, "history is kept, because mirror-1" in spared.stderr) == (0, True), (
        spared.stderr
    )
    assert (forced.exit_code, "mirror-1 may not have read is deleted" in forced.stderr) == (0, True)
