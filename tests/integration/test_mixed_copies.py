"""Mirrors and restores in which the source, kvctl or the target is of an earlier release."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import time
from contextlib import ExitStack
from pathlib import Path
from urllib.request import urlopen

import pytest

from kvstore.client import Client
from tests.support.local_cluster import LocalCluster, served_cluster
from tests.support.releases import PROJECT, RELEASES, released
from tests.support.shares import oldest_and_newest


def etcd(cluster: LocalCluster, call: str, **body: str) -> dict:
    with urlopen(
        f"http://{cluster.etcd['n1']}/v3/kv/{call}", json.dumps(body).encode(), timeout=60
    ) as answer:
        return json.load(answer)


@pytest.mark.slow
@pytest.mark.parametrize("old", ["source", "kvctl", "target"])
@pytest.mark.parametrize(("level", "revision"), oldest_and_newest(list(enumerate(RELEASES.values()))[3:]))
def test_keys_arrive_with_their_attributes(tmp_path: Path, old: str, level: int, revision: str) -> None:
    code = dict.fromkeys(("source", "kvctl", "target"), PROJECT) | {old: released(revision, tmp_path)}
    environments = {side: {"PYTHONPATH": str(path)} for side, path in code.items()}
    with ExitStack() as stack:
        source, standby, spare = clusters = [
            stack.enter_context(
                served_cluster(tmp_path / name, nodes=1, shards=2, etcd=True, environment=environments[side])
            )
            for name, side in (("a", "source"), ("b", "target"), ("c", "target"))
        ]
        kv, mirrored, restored = (
            stack.enter_context(Client(each.client["n1"], timeout=60)) for each in clusters
        )

        def kvctl(at: LocalCluster, *words: str) -> subprocess.Popen[bytes]:
            command = [sys.executable, "-m", "kvstore.cli", *words, "--endpoints", at.client["n1"]]
            process = subprocess.Popen(command, cwd=code["kvctl"], env=os.environ | environments["kvctl"])
            stack.callback(stack.enter_context(process).kill)
            return process

        def write(name: str) -> None:
            kv.put(f"{name}/timed", "1", ttl=3600, content_type="a/b")
            kv.put(f"{name}/leased", "2", lease="l")
            for call, key in (("put", "YQ=="), ("put", "Yg=="), ("deleterange", "Yg=="), ("put", "YQ==")):
                etcd(source, call, key=key)

        def catch_up() -> None:
            now_ms = time.time() * 1000
            standby.wait_until(
                lambda: (mirrored.fetch("GET", "/v1/info").get("standby", {}).get("cut_ms") or 0) > now_ms,
                120,
                "the standby has no new cut",
            )

        def content(client: Client, cluster: LocalCluster) -> list[tuple]:
            items = client.scan(prefix="k/", with_ttl=True)
            of_etcd = etcd(cluster, "range", key="YQ==", range_end="eg==")["kvs"]
            return [
                *((each.key, each.value, each.content_type, each.lease, bool(each.ttl_s)) for each in items),
                *((each["key"], each["version"]) for each in of_etcd),
            ]

        kv.fetch("POST", "/v1/leases", {"id": "l", "ttl": "1h"})
        write("k/copied")
        kvctl(source, "mirror", "--to", standby.client["n1"])
        catch_up()
        write("k/streamed")
        assert kvctl(source, "backup", "create", str(tmp_path / "backup")).wait(120) == 0
        assert kvctl(spare, "backup", "restore", str(tmp_path / "backup")).wait(120) == 0
        catch_up()
        assert kvctl(standby, "cluster", "promote").wait(120) == 0
        assert len(wanted := content(kv, source)) == 5
        assert content(mirrored, standby) == content(restored, spare) == wanted
        levels = [each.fetch("GET", "/v1/cluster")["feature_level"] for each in (kv, mirrored)]
        assert [each == level for each in levels] == [old == "source", old == "target"]
