"""Real nodes in uneven zones."""

import json
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from http.client import HTTPException
from itertools import count
from pathlib import Path
from threading import Event
from urllib.request import Request, urlopen

import pytest

from kvstore.client import Client
from kvstore.errors import Locked
from kvstore.placement import ShardMap
from tests.support.balancers import haproxy
from tests.support.local_cluster import LocalCluster, kvctl, served_cluster

pytestmark = pytest.mark.slow

SHARDS = ShardMap(4)
WAIT_S = 120.0


def test_five_nodes_behind_haproxy_lose_each_zone_in_turn(tmp_path: Path) -> None:
    with (
        served_cluster(tmp_path, nodes=5, shards=SHARDS.count, zones="aabbc") as cluster,
        haproxy([*cluster.client.values()], tmp_path) as port,
        Client(f"127.0.0.1:{port}", timeout=WAIT_S) as kv,
        Client(f"127.0.0.1:{port}", timeout=WAIT_S) as rival,
        ThreadPoolExecutor(1) as thread,
        kv.lock("job", ttl=30) as held,
    ):
        written: list[str] = []
        is_over = Event()

        def write() -> None:
            """Without the client, which would go around HAProxy."""
            for key in map("k{}".format, count()):
                if is_over.wait(0.02):
                    return
                with suppress(OSError, HTTPException):
                    request = Request(f"http://127.0.0.1:{port}/v1/kv/{key}", key.encode(), method="PUT")
                    urlopen(request, timeout=WAIT_S).close()
                    written.append(key)

        def check_service(zone: str) -> None:
            since = len(written) + 1

            def has_written_everywhere() -> bool:
                return {SHARDS.shard_of(key.encode()) for key in written[since:]} == {*SHARDS.shards}

            cluster.wait_until(has_written_everywhere, WAIT_S, f"a shard takes no writes without {zone}")
            meta = partial(cluster.get, cluster.running()[0], "/v1/cluster")
            cluster.wait_until(lambda: meta()["meta_leader"], WAIT_S, f"no meta leader without {zone}")
            kv.fetch("PUT", f"/v1/quotas/{zone}", {"prefix": f"{zone}/", "max_keys": 1})
            assert {*written} <= {item.text for item in kv.scan(prefix="k")}
            with pytest.raises(Locked), rival.lock("job", wait=0):
                pass
            kv.fetch("PUT", f"/v1/locks/job/{held.token}/keepalive")
            assert not held.lost.is_set()

        writer = thread.submit(write)
        try:
            for zone in "abc":
                for name in cluster.names:
                    if cluster.zone_of(name) == zone:
                        cluster.kill(name)
                check_service(zone)
                cluster.start()
                cluster.wait_until_served(WAIT_S)
        finally:
            is_over.set()
        writer.result()


def test_zones_from_the_command_line_count_and_kvctl_warns_before_it_gives_one_up(tmp_path: Path) -> None:
    class Labelled(LocalCluster):
        def command(self, name: str) -> list[str]:
            return [*super().command(name), "--zone", "aabc"[self.names.index(name)]]

    def wait_for(state: str) -> None:
        def is_found() -> bool:
            findings = cluster.get("n1", "/v1/overview", WAIT_S)["findings"]
            return ("zones", state) in [(each["check"], each["state"]) for each in findings]

        cluster.wait_until(is_found, WAIT_S, f"the check of the zones is not {state}", 0.5)

    def run(command: str) -> str:
        done = kvctl(cluster, *command.split(), asked="n1")
        assert done.returncode == 0, done.stderr
        return done.stdout + done.stderr

    with Labelled(tmp_path, nodes=4, shards=2) as cluster:
        cluster.start()
        cluster.wait_until_served(WAIT_S)
        wait_for("ok")
        [spare] = {"n1", "n2"} - {each["node"] for each in cluster.get("n1", "/v1/shards/0")["replicas"]}
        move = f"shard move 0 --from n4 --to {spare} --timeout 50s"
        assert "zone a would stop shard 0" in run(f"{move} --dry-run")
        assert run(move).count("zone a would stop shard 0") == 1
        wait_for("ok")
        run("cluster zones-first --off")
        wait_for("warning")
        shown = run("cluster zones-first -o table")
        assert all(words in shown for words in (" > n", "may hold every shard", "nothing was changed"))
        assert not json.loads(run("cluster status -o json"))["zones_first"]
        run("cluster zones-first --yes")
        wait_for("ok")
        assert "warning" not in run("node rm n2 --dry-run")
        assert "without n4, the loss of zone a would stop shard 0, 1, meta" in run("node rm n4 --no-wait")
