"""Real processes: two of three nodes are lost for good under transfers; one command brings the store back."""

import json
import time
from pathlib import Path

import pytest

from kvstore.client import Client
from tests.support.local_cluster import kvctl, served_cluster
from tests.support.processes import until
from tests.support.transfers import OPENING, Transfers, balance, open_accounts

ACCOUNTS = 1000
SERVED_S = 60.0


@pytest.mark.slow
def test_two_of_three_nodes_are_lost_under_transfers(tmp_path: Path) -> None:
    with served_cluster(tmp_path, shards=16) as cluster:
        with Client(*cluster.client.values(), timeout=30.0) as client:
            open_accounts(client, ACCOUNTS)
        with Transfers(list(cluster.client.values()), ACCOUNTS, per_s=500, clients=256) as transfers:
            time.sleep(4.0)
            until(lambda: transfers.done)
            cluster.kill("n2")
            cluster.kill("n3")
            time.sleep(2.0)
            plan = kvctl(cluster, "cluster", "recover", "--dead", "n2,n3", "-o", "json", asked="n1")
            assert plan.returncode == 0, plan.stderr
            assert len(json.loads(plan.stdout)["shards"]) == 17
            begun = time.monotonic()
            done = kvctl(cluster, "cluster", "recover", "--dead", "n2,n3", "--yes", "-o", "json", asked="n1")
            assert done.returncode == 0, done.stderr
            before = transfers.done
            while transfers.done == before:
                assert time.monotonic() - begun < SERVED_S
                time.sleep(0.1)
        torn = json.loads(done.stdout)["torn"]
        with Client(cluster.client["n1"], timeout=30.0) as client:
            # Of a torn transfer, only one of the two accounts was updated.
            assert abs(balance(client, ACCOUNTS) - ACCOUNTS * OPENING) <= len(torn)
        assert time.monotonic() - begun < SERVED_S
        assert kvctl(cluster, "doctor", asked="n1").returncode in (0, 7)
        for name in ("n2", "n3"):
            cluster.start(name)
            assert cluster.wait_for_exit(name) == 0
            assert "was removed" in cluster.log(name)
        cluster.start("n2")
        assert cluster.wait_for_exit("n2") == 1
