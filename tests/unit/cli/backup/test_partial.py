"""A backup of the shards that still serve."""

import json
from pathlib import Path

import pytest

from kvstore.service.backup import full as backup
from tests.support.live_cluster import LiveCluster
from tests.unit.cli.conftest import Run, cluster_of


@pytest.mark.slow
@cluster_of(3, replication=1)
@pytest.mark.parametrize("has_meta", [True, False])
def test_a_partial_backup_has_the_serving_shards_and_names_the_others(
    run: Run,
    cluster: LiveCluster,
    new: LiveCluster,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    has_meta: bool,
) -> None:
    monkeypatch.setattr(backup, "SERVES_S", 1.0)
    cluster.fill({cluster.key_of_shard(shard): b"v" for shard in cluster.map.shards})
    for number in range(12):
        cluster.ask("POST", "/v1/leases", {"ttl": "1h", "id": f"lease{number}"})
    leaders, meta = cluster.leaders, cluster.ask("GET", "/v1/shards/meta")["leader"]
    dead = next(each for each in leaders if each != meta) if has_meta else meta
    kept = [shard for shard, leader in enumerate(leaders) if leader != dead]
    listings = [cluster.ask("GET", f"/v1/leases?shard={shard}")["leases"] for shard in kept]
    missing = [shard for shard in cluster.map.shards if shard not in kept] + ([] if has_meta else ["meta"])
    cluster.stop(dead)

    made = run("backup", "create", str(tmp_path), "--partial", "-o", "json")
    assert (made.exit_code, "partial" in made.stderr) == (0, True), made.stderr
    facts = json.loads(made.stdout)
    assert (facts["missing"], facts["leases"]) == (missing, sum(map(len, listings)))
    assert 0 < facts["leases"] <= 12
    assert json.loads(run("backup", "verify", str(tmp_path), "-o", "json").stdout)["missing"] == missing

    restore = ("backup", "restore", str(tmp_path), "--endpoints", new.endpoints[0])
    assert (run(*restore).exit_code, new.keys) == (7, {})
    assert run(*restore, "--partial").exit_code == 0
    assert set(new.keys) == {cluster.key_of_shard(shard) for shard in kept}


def test_partial_makes_an_ordinary_backup_while_all_shards_serve(
    run: Run, filled: LiveCluster, tmp_path: Path
) -> None:
    made = run("backup", "create", str(tmp_path), "--partial", "-o", "json")
    assert (made.stderr, json.loads(made.stdout)["keys"]) == ("", 41)
    assert b"missing" not in (tmp_path / "manifest.json").read_bytes()
