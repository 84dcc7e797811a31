"""Real processes: backups during transfers, restores into another number of shards, and killed restores."""

import os
import random
import signal
import subprocess
import sys
import time
from pathlib import Path
from urllib.error import HTTPError
from urllib.request import urlopen

import pytest

from kvstore.client import Client, op
from kvstore.placement import ShardMap
from tests.support.local_cluster import PROJECT, LocalCluster, kvctl, served_cluster
from tests.support.releases import LAST_RELEASE, released
from tests.support.transfers import OPENING, Transfers, balance, open_accounts

ACCOUNTS = 100
KEYS = 30_000


def done(cluster: LocalCluster, *arguments: str) -> None:
    found = kvctl(cluster, *arguments)
    assert found.returncode == 0, found.stderr


@pytest.mark.slow
def test_backups_under_transfers_keep_the_sum_in_any_number_of_shards(tmp_path: Path) -> None:
    backups = [str(tmp_path / f"backup-{number}") for number in range(2)]
    with served_cluster(tmp_path / "source", shards=16) as cluster:
        addresses = list(cluster.client.values())
        with Client(*addresses, timeout=30.0) as client:
            open_accounts(client, ACCOUNTS)
        with Transfers(addresses, ACCOUNTS, per_s=500) as transfers:
            for backup in backups:
                before = transfers.done
                done(cluster, "backup", "create", backup)
                assert transfers.done > before, "transfers went on"
    for shards in (4, 64):
        with (
            served_cluster(tmp_path / f"target-{shards}", nodes=1, shards=shards) as cluster,
            Client(*cluster.client.values(), timeout=30.0) as client,
        ):
            for backup in backups:
                done(cluster, "backup", "restore", backup)
                assert balance(client, ACCOUNTS) == ACCOUNTS * OPENING
                client.delete_all()


@pytest.mark.slow
def test_a_restore_that_is_killed_goes_on_and_never_serves_half(tmp_path: Path) -> None:
    """Sends kill -9 to kvctl and to a node, at different moments."""
    backup, rng = str(tmp_path / "backup"), random.Random(7)
    with served_cluster(tmp_path / "source", nodes=1, shards=4) as cluster:
        with Client(*cluster.client.values(), timeout=30.0) as client:
            for first in range(0, KEYS, 500):
                with client.batch() as batch:
                    for number in range(first, first + 500):
                        batch.put(f"key-{number:06}", b"x" * 100)
        done(cluster, "backup", "create", backup)
    with served_cluster(tmp_path / "target", shards=16) as cluster:
        endpoints = ",".join(cluster.client.values())
        command = [sys.executable, "-m", "kvstore.cli", "backup", "restore", backup]
        environment = os.environ | {"KVCTL_ENDPOINTS": endpoints}
        for round_number in range(6):
            running = subprocess.Popen(command, env=environment, cwd=PROJECT)
            time.sleep(rng.uniform(0.5, 2.5))
            victim = rng.choice(cluster.names)
            if round_number % 2:
                cluster.restart(victim)
            running.send_signal(signal.SIGKILL)
            if running.wait() == 0:
                break
            cluster.wait_until(lambda: cluster.is_serving("n1"), 60, "n1 has not started")
            # The shards open one by one, and some may lack a leader. So a key may be refused beside one that
            # is served, but it must not be missing.
            statuses = {_status_of(cluster, f"key-{number:06}") for number in range(0, KEYS, 131)}
            assert not statuses >= {200, 404}, "half of it is served"
        done(cluster, "backup", "restore", backup)
        with Client(*cluster.client.values(), timeout=30.0) as client:
            assert client.count() == KEYS


def _status_of(cluster: LocalCluster, key: str) -> int:
    try:
        with urlopen(cluster.url("n1", f"/v1/kv/{key}")) as reply:
            return reply.status
    except HTTPError as refusal:
        with refusal:
            return refusal.code


@pytest.mark.slow
def test_both_kvctls_back_up_and_restore_clusters_that_have_split(tmp_path: Path) -> None:
    """A pin on shard 2 stops each cluster's splits at the three shards 2, 3 and 4."""
    (place := tmp_path / "release").mkdir()
    released(LAST_RELEASE, place)
    backup = str(tmp_path / "backup")
    written = {b"k%d" % number: b"%d" % number for number in range(200)}

    def split(cluster: LocalCluster, client: Client) -> None:
        done(cluster, "cluster", "set", "--shards", "2", "--wait")
        shard_of = ShardMap(1, 1).shard_of
        key = next(key for key in written if shard_of(key) == 2)
        revision = client.commit([], then=[op.get(key)]).revisions[2]
        client.fetch("PUT", f"/v1/backup/2/keepalive?revision={revision}")
        done(cluster, "cluster", "set", "--shards", "4")

        def has_three() -> bool:
            return sorted(row["id"] for row in cluster.get("n1", "/v1/routes")["shards"]) == [2, 3, 4]

        cluster.wait_until(has_three, 30, "shard 1 has not split")

    def run_released(cluster: LocalCluster, *arguments: str) -> None:
        command = [sys.executable, "-m", "kvstore.cli", "--endpoints", cluster.client["n1"], *arguments]
        environment = os.environ | {"PYTHONPATH": str(place)}
        subprocess.run(command, cwd=place, env=environment, check=True, timeout=60)

    with (
        served_cluster(tmp_path / "source", nodes=1, shards=1) as cluster,
        Client(cluster.client["n1"]) as client,
    ):
        client.fetch("POST", "/v1/leases", {"id": "w", "ttl": "10m"})
        for key, value in written.items():
            client.put(key, value, lease="w" if key.endswith(b"0") else None)
        split(cluster, client)
        run_released(cluster, "backup", "create", backup)
        done(cluster, "backup", "verify", backup)
    with (
        served_cluster(tmp_path / "target", nodes=1, shards=1) as cluster,
        Client(cluster.client["n1"]) as client,
    ):
        split(cluster, client)
        run_released(cluster, "backup", "restore", backup)
        assert {item.key: item.value for item in client.scan()} == written
        done(cluster, "backup", "restore", backup)
        done(cluster, "backup", "create", str(tmp_path / "again"))
        client.fetch("DELETE", "/v1/leases/w")
        assert {item.key for item in client.scan()} == {key for key in written if not key.endswith(b"0")}
