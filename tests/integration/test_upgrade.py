"""A running cluster of the last release is upgraded node by node and rolled back, and no call fails."""

import asyncio
import json
import re
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from urllib.request import Request, urlopen

import pytest

from kvstore import __version__, levels
from kvstore.base.config import Config
from kvstore.base.config.settings import SECTIONS
from kvstore.client import Client
from kvstore.node.features import SUPPORTED
from kvstore.node.meta.joining import settings_for
from tests.stored import contents
from tests.stored.site import Site
from tests.support.busy_cluster import BusyCluster, BusyEtcdPort, busy
from tests.support.local_cluster import LocalCluster, kvctl, served_cluster
from tests.support.redis_nodes import wait_until_answering
from tests.support.releases import (
    LAST_RELEASE,
    LAST_VERSION,
    OLDEST_CLIENT,
    PROJECT,
    released,
    released_program,
)

WRITES_BETWEEN = 200

pytestmark = [pytest.mark.slow, pytest.mark.always]


@pytest.fixture(scope="module")
def release(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return released(LAST_RELEASE, tmp_path_factory.mktemp("release"))


@pytest.fixture(scope="module")
def release_0_9(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return released(OLDEST_CLIENT, tmp_path_factory.mktemp("release"))


@pytest.fixture
def cluster(tmp_path: Path, release: Path) -> Iterator[LocalCluster]:
    environment = {"PYTHONPATH": str(release)}
    with served_cluster(tmp_path, shards=4, etcd=True, environment=environment) as cluster:
        cluster.wait_until(lambda: level_of(cluster) == levels.OLDEST, 60, "the cluster is not founded")
        yield cluster
        assert not re.search("malformed|Traceback|the state on", "".join(map(cluster.log, cluster.names)))


def level_of(cluster: LocalCluster) -> int:
    return cluster.get("n1", "/v1/cluster")["feature_level"]


async def replace(cluster: LocalCluster, name: str, code: Path) -> None:
    """Stops a node, starts it with this code, and waits until it is ready, as the manual says."""
    assert await asyncio.to_thread(cluster.stop, name) == 0
    cluster.node_environment[name] = {"PYTHONPATH": str(code)}
    cluster.start(name)

    def is_ready() -> bool:
        [row] = [row for row in cluster.get(name, "/v1/nodes")["nodes"] if row["id"] == name]
        version = __version__ if code == PROJECT else LAST_VERSION
        return row["release"] == version and bool(cluster.get(name, "/readyz"))

    await asyncio.to_thread(cluster.wait_until, is_ready, 60, f"{name} is not ready")


def failures_of(load: BusyCluster) -> list[object]:
    failed = (each for each in load.history.operations if each.outcome in ("refused", "unknown"))
    return [*load.contradictions(), *failed]


async def test_nodes_are_upgraded_and_rolled_back_without_a_failed_call(
    cluster: LocalCluster, release: Path, release_0_9: Path
) -> None:
    old_kvctl = Site(cluster, release).kvctl
    old_kvctl("cache", "create", "pages", "--capacity", "1MiB")
    with (
        released_program(release, *cluster.client.values()) as finish_a_round,
        released_program(release_0_9, *cluster.client.values(), prefix="older/") as finish_an_older_round,
    ):
        async with busy(cluster, clients=8, timeout_s=60) as load:
            for caller in load.callers[::2]:
                caller.reads_by_lease = True
            for code in (PROJECT, release):
                for name in cluster.names:
                    await replace(cluster, name, code)
                    await load.acknowledge(WRITES_BETWEEN)
                    await asyncio.to_thread(finish_a_round)
                    await asyncio.to_thread(finish_an_older_round)
                    if name == "n2":
                        await asyncio.to_thread(Site(cluster).kvctl, "cluster", "verify")
                await asyncio.to_thread(old_kvctl, "cluster", "verify")
    assert (failures_of(load), level_of(cluster)) == ([], levels.OLDEST)


async def test_etcds_clients_go_on_through_an_upgrade(cluster: LocalCluster) -> None:
    async with busy(cluster, clients=8, workload="cas", kind=BusyEtcdPort) as load:
        for name in cluster.names:
            await load.acknowledge(WRITES_BETWEEN)
            await replace(cluster, name, PROJECT)
        for command in ("verify", "upgrade"):
            await asyncio.to_thread(Site(cluster).kvctl, "cluster", command)
        await load.acknowledge(WRITES_BETWEEN)
    assert load.contradictions() == []


async def test_the_level_is_raised_only_when_all_are_upgraded_and_then_none_goes_back(
    cluster: LocalCluster, release: Path
) -> None:
    for name in ("n1", "n2"):
        await replace(cluster, name, PROJECT)
    refused = kvctl(cluster, "cluster", "upgrade", asked="n1")
    assert (refused.returncode, f"n3 runs release {LAST_VERSION}" in refused.stderr) == (7, True)
    refused = kvctl(cluster, "cluster", "upgrade", asked="n3")
    assert (refused.returncode, "runs an earlier release" in refused.stderr) == (7, True)
    await replace(cluster, "n3", PROJECT)
    Site(cluster).kvctl("cluster", "upgrade")
    cluster.wait_until(
        lambda: cluster.get("n3", "/v1/cluster")["feature_level"] == SUPPORTED, 60, "not raised"
    )
    cluster.stop("n3")
    cluster.node_environment["n3"] = {"PYTHONPATH": str(release)}
    cluster.start("n3")
    assert cluster.wait_for_exit("n3") == 1
    assert f"belongs to a cluster at feature level {SUPPORTED}" in cluster.log("n3")


def test_the_client_of_0_9_works_at_the_newest_level(tmp_path: Path, release_0_9: Path) -> None:
    with served_cluster(tmp_path, nodes=1, shards=4) as cluster:
        cluster.wait_until(lambda: level_of(cluster) == SUPPORTED, 60, "the cluster is not founded")
        Site(cluster).kvctl("cache", "create", "pages", "--capacity", "1MiB")
        with released_program(release_0_9, cluster.client["n1"]) as finish_a_round:
            finish_a_round()
            finish_a_round()


async def test_a_cluster_whose_level_was_never_raised_is_told_the_step_and_can_take_it(
    tmp_path: Path, release: Path, release_0_9: Path
) -> None:
    step = f"run `kvctl cluster upgrade` while all nodes run release {LAST_VERSION}"
    with served_cluster(tmp_path, shards=2, environment={"PYTHONPATH": str(release_0_9)}) as cluster:
        Site(cluster).put("old", b"1")
        for name in cluster.names:
            await replace(cluster, name, release)
        assert level_of(cluster) == levels.OLDEST - 1

        cluster.stop("n3")
        cluster.node_environment["n3"] = {"PYTHONPATH": str(PROJECT)}
        cluster.start("n3")
        waits = f"n1 still runs release {LAST_VERSION}"
        cluster.wait_until(lambda: waits in cluster.log("n3"), 60, "n3 does not wait")
        assert step in cluster.log("n3")
        Site(cluster).put("meanwhile", b"2")

        await replace(cluster, "n3", release)
        Site(cluster, release).kvctl("cluster", "upgrade")
        for name in cluster.names:
            await replace(cluster, name, PROJECT)
        assert [Site(cluster).get(key).body for key in ("old", "meanwhile")] == [b"1", b"2"]


def test_nodes_of_the_last_release_show_a_lock_and_revoke_a_lease(cluster: LocalCluster) -> None:
    with Client(*cluster.client.values(), timeout=60) as kv, kv.lock("jobs", ttl=600, value="ann") as held:
        info = kv.lock("jobs").info()
        assert [(each.value, each.fence, each.held_s >= 0) for each in info.holders] == [
            (b"ann", held.fence, True)
        ]
        assert info.waiters == ()
        assert [kvctl(cluster, "lock", name, "--show").returncode for name in ("jobs", "free")] == [0, 3]
        assert kv.grant(600).revoke()


async def test_a_range_delete_is_applied_once_if_its_retry_meets_the_other_release(
    cluster: LocalCluster,
) -> None:
    await replace(cluster, "n1", PROJECT)

    def delete_all(name: str, identity: str) -> int:
        headers = {"Idempotency-Key": f'"{identity}"', "KV-Timeout": "60s"}
        request = Request(cluster.url(name, "/v1/kv?start=%00&confirm=*"), headers=headers, method="DELETE")
        with urlopen(request) as answer:
            return json.load(answer)["deleted"]

    with Client(*cluster.client.values(), timeout=60) as kv:
        for first, second in (("n1", "n2"), ("n2", "n1")):
            for name in (first, second):
                for key in ("A", "_k", "z"):
                    kv.put(key, "1")
                assert delete_all(name, identity=first) == 3
            assert [item.key for item in kv.scan()] == [b"A", b"_k", b"z"]


@pytest.mark.parametrize("old", ["source", "kvctl", "target"])
def test_backups_and_mirrors_work_if_one_side_is_not_upgraded(
    tmp_path: Path, release: Path, old: str
) -> None:
    code = dict.fromkeys(("source", "kvctl", "target"), PROJECT) | {old: release}
    with ExitStack() as stack:

        def site(name: str, side: str) -> Site:
            options = {"etcd": True, "redis": True, "environment": {"PYTHONPATH": str(code[side])}}
            cluster = stack.enter_context(served_cluster(tmp_path / name, nodes=1, shards=2, **options))
            wait_until_answering(cluster.redis["n1"])
            return Site(cluster, code["kvctl"])

        source, standby, spare = site("a", "source"), site("b", "target"), site("c", "target")
        notes = contents.fill(source, levels.OLDEST)
        token = standby.cluster.token = notes["admin"]

        source.kvctl("backup", "create", tmp_path / "backup")
        spare.kvctl("backup", "restore", tmp_path / "backup")
        spare.cluster.token = token
        spare.kvctl("backup", "restore", tmp_path / "backup")  # This one compares the store with the backup.
        contents.check(spare, notes, is_copy=True)

        source.put("deleted", b"1")
        mirror = source.start_kvctl("mirror", "--to", standby.cluster.client["n1"], KVCTL_TO_TOKEN=token)
        stack.callback(stack.enter_context(mirror).kill)
        source.cluster.wait_until(lambda: standby.peek("deleted").status == 200, 120, "nothing is copied")
        with Client(source.cluster.client["n1"], token=token, timeout=60) as kv:
            kv.delete("deleted")
        source.cluster.wait_until(lambda: standby.peek("deleted").status == 404, 120, "no cut is applied")
        with standby.start_kvctl("cluster", "promote") as refused:
            _, errors = refused.communicate()
        way = "the kvctl of its own release" if old == "target" else "changes still arrive"
        assert (refused.returncode, way in errors) == (7, True), errors
        mirror.kill()
        Site(standby.cluster, release if old == "target" else code["kvctl"]).kvctl("cluster", "promote")
        contents.check(standby, notes | {"is_standby": True}, is_copy=True)


def test_a_joining_node_of_the_last_release_gets_only_settings_that_it_knows(release: Path) -> None:
    listing = "from kvstore.base.config.settings import *; print(*(each[0] for each in describe_settings()))"
    known = subprocess.check_output([sys.executable, "-c", listing], cwd=release, text=True)
    # No value is its default, so that all are sent.
    sections = {name: kind(**dict.fromkeys(kind.__struct_fields__, -1)) for name, kind in SECTIONS.items()}
    sent = settings_for(Config("c", (), has_auto_shards=True, **sections), levels.OLDEST)
    paths = {f"{section}.{name}" for section in SECTIONS for name in sent.get(section, ())}
    assert paths == {*known.split()}, "a new setting needs `Since(level)`"
