"""A running cluster of the first release is upgraded node by node, under a load whose answers are checked."""

from __future__ import annotations

import asyncio
import re
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path
from urllib.error import HTTPError
from urllib.request import urlopen

import pytest
import yaml

from chaos.targets.local import free_ports
from kvstore import __version__
from kvstore.apps import Experiments, SharedCache
from kvstore.base.config import Config, split_address
from kvstore.base.config.settings import SECTIONS
from kvstore.client import Client
from kvstore.node.features import SUPPORTED
from kvstore.node.meta.joining import certificate_files, settings_for
from tests.support.busy_cluster import WRITES, BusyCluster, BusyEtcdPort, busy
from tests.support.certificates import Certificates
from tests.support.local_cluster import LocalCluster, kvctl, served_cluster
from tests.support.processes import until
from tests.support.real_redis import RespPeer
from tests.support.redis_nodes import wait_until_answering
from tests.support.releases import FIRST_RELEASE, PROJECT, RELEASES, SECOND_RELEASE, released
from tests.support.shares import oldest_and_newest

RAISED = f'{{"feature_level": {SUPPORTED}}}\n'
WRITES_BETWEEN = 200
WAIT_S_MAX = 5.0
"""Allows for an election, and a few retries by the caller."""

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def first_release(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return released(FIRST_RELEASE, tmp_path_factory.mktemp("release"))


class Releases:
    """Which release each node of a cluster runs from its next start on."""

    def __init__(self, cluster: LocalCluster, first_release: Path) -> None:
        self.cluster = cluster
        self._first = {"PYTHONPATH": str(first_release)}

    def take_back(self, *names: str) -> None:
        for name in names:
            self.cluster.node_environment[name] = self._first

    async def replace(self, name: str, *, by_first: bool = False) -> None:
        """Stop a node, and start it with the other release."""
        await asyncio.to_thread(self.cluster.stop, name)
        self.cluster.node_environment[name] = self._first if by_first else {}
        self.cluster.start(name)
        await asyncio.to_thread(self.cluster.wait_until_served, 60)


@pytest.fixture
def releases(tmp_path: Path, first_release: Path) -> Iterator[Releases]:
    with LocalCluster(tmp_path, shards=4) as cluster:
        releases = Releases(cluster, first_release)
        releases.take_back(*cluster.names)
        cluster.start()
        cluster.wait_until_served(60)
        yield releases


def longest_wait_s(load: BusyCluster) -> float:
    return max(
        item.returned - item.invoked
        for item in load.history.operations
        if item.kind in WRITES and item.returned is not None
    )


def wait_for_replicas(cluster: LocalCluster, name: str) -> None:
    def has_some() -> bool:
        rows = {row["id"]: row for row in cluster.get("n1", "/v1/nodes")["nodes"]}
        return name in rows and rows[name]["replicas"] > 0

    cluster.wait_until(has_some, 120, f"{name} has not got its share")


@pytest.mark.always
async def test_a_cluster_is_renewed_taken_back_and_upgraded_under_load(releases: Releases) -> None:
    cluster = releases.cluster
    async with busy(cluster, clients=8) as load:
        await load.acknowledge(WRITES_BETWEEN)
        newcomer = ""
        for name in list(cluster.names):
            await releases.replace(name)
            await load.acknowledge(WRITES_BETWEEN)
            if not newcomer:
                newcomer = cluster.join()
                assert await asyncio.to_thread(cluster.wait_for_exit, newcomer) == 1
                assert "run `kvctl cluster upgrade`" in cluster.log(newcomer)
        await releases.replace("n1", by_first=True)
        await load.acknowledge(WRITES_BETWEEN)

        refused = await asyncio.to_thread(kvctl, cluster, "cluster", "upgrade", asked="n2")
        assert refused.returncode == 7
        assert "n1 runs release 0.1.0" in refused.stderr

        await releases.replace("n1")
        raised = await asyncio.to_thread(kvctl, cluster, "cluster", "upgrade", "-o", "jsonl")
        assert (raised.returncode, raised.stdout) == (0, RAISED)
        await load.acknowledge(WRITES_BETWEEN)
        cluster.start(newcomer)
        await asyncio.to_thread(wait_for_replicas, cluster, newcomer)

        # A downgraded node now refuses to start, and the other nodes keep running.
        await asyncio.to_thread(cluster.stop, "n3")
        releases.take_back("n3")
        cluster.start("n3")
        assert await asyncio.to_thread(cluster.wait_for_exit, "n3") == 1
        assert f"has format {SUPPORTED + 1}" in cluster.log("n3")

        # A new feature: the node list has information about a node that is down.
        def nodes_down():
            return [row for row in cluster.get("n1", "/v1/nodes")["nodes"] if not row["up"]]

        (down,) = await asyncio.to_thread(
            until, lambda: len(rows := nodes_down()) == 1 and rows, ignoring=(OSError,)
        )
        assert (down["id"], down["release"]) == ("n3", __version__)
        await load.acknowledge(WRITES_BETWEEN)
        cluster.node_environment["n3"] = {}
        cluster.start("n3")
        await asyncio.to_thread(cluster.wait_until_served, 60)
        waited_s = longest_wait_s(load)

        for name in cluster.names:
            cluster.kill(name)
        cluster.start()
        await asyncio.to_thread(cluster.wait_until_served, 60)
        await load.acknowledge(WRITES_BETWEEN)
    assert {cluster.get(name, "/v1/cluster")["feature_level"] for name in cluster.names} == {SUPPORTED}
    assert load.contradictions() == []
    assert waited_s < WAIT_S_MAX, "renewing nodes one by one held a write up"
    assert "malformed" not in "".join(map(cluster.log, cluster.names))
    await asyncio.to_thread(use_all_that_is_new, cluster)


@pytest.mark.parametrize(("release", "revision"), oldest_and_newest(RELEASES.items())[1:])
async def test_a_cluster_of_a_later_release_is_renewed_and_taken_back_under_load(
    tmp_path: Path, tmp_path_factory: pytest.TempPathFactory, revision: str, release: str
) -> None:
    with LocalCluster(tmp_path, shards=4) as cluster:
        releases = Releases(cluster, released(revision, tmp_path_factory.mktemp("release")))
        releases.take_back(*cluster.names)
        cluster.start()
        await asyncio.to_thread(cluster.wait_until_served, 60)

        def has_compared() -> bool:
            with urlopen(f"http://{cluster.client['n1']}/metrics") as metrics:
                return re.search(rb"^kv_state_hash_comparisons_total [1-9]", metrics.read(), re.M) is not None

        async with busy(cluster, clients=8) as load:
            for caller in load.callers[::2]:
                caller.reads_by_lease = True
            for name in cluster.names:
                await load.acknowledge(WRITES_BETWEEN)
                await releases.replace(name)
            await asyncio.to_thread(cluster.wait_until, has_compared, 60, "no state hashes were compared")
            await releases.replace("n2", by_first=True)
            await load.acknowledge(WRITES_BETWEEN)
            refused = await asyncio.to_thread(kvctl, cluster, "cluster", "upgrade", asked="n1")
            assert (refused.returncode, f"n2 runs release {release}.0" in refused.stderr) == (7, True)

            # The new level shortens the leases while they are in use.
            await releases.replace("n2")
            raised = await asyncio.to_thread(kvctl, cluster, "cluster", "upgrade")
            assert raised.returncode == 0, raised.stderr
            await load.acknowledge(WRITES_BETWEEN)
            leader, _shard = await load.leader_of_busy_shard()
            cluster.kill(leader)
            await load.acknowledge(WRITES_BETWEEN)
        assert load.contradictions() == []
        logs = "".join(map(cluster.log, cluster.names))
        assert not re.search("malformed|Traceback|the state on", logs)


@pytest.mark.middle_release
async def test_etcds_clients_go_on_through_an_upgrade_from_the_sixth_release(tmp_path: Path) -> None:
    """Both releases apply batches of guarded writes, and the new level lets followers forward gets."""
    with LocalCluster(tmp_path, shards=1, etcd=True) as cluster:
        releases = Releases(cluster, released(RELEASES["0.6"], tmp_path))
        releases.take_back(*cluster.names)
        cluster.start()
        await asyncio.to_thread(cluster.wait_until_served, 60)
        async with busy(cluster, clients=8, workload="cas", kind=BusyEtcdPort) as load:
            for name in cluster.names:
                await load.acknowledge(WRITES_BETWEEN)
                await releases.replace(name)
            for command in ("verify", "upgrade"):
                done = await asyncio.to_thread(kvctl, cluster, "cluster", command)
                assert done.returncode == 0, done.stdout + done.stderr
            await load.acknowledge(WRITES_BETWEEN)
        assert load.contradictions() == []
        assert not re.search("malformed|Traceback|the state on", "".join(map(cluster.log, cluster.names)))


@pytest.mark.always
@pytest.mark.parametrize(("level", "revision"), list(enumerate(RELEASES.values()))[1:])
def test_a_joining_node_gets_exactly_the_settings_that_its_release_knows(
    tmp_path: Path, level: int, revision: str
) -> None:
    package = "kvstore.config" if level < 3 else "kvstore.base.config"
    listing = f"from {package}.settings import *; print(*(each[0] for each in describe_settings()))"
    known = subprocess.check_output(
        [sys.executable, "-c", listing], cwd=released(revision, tmp_path), text=True
    )
    # No value is its default, so that all are sent.
    sections = {name: kind(**dict.fromkeys(kind.__struct_fields__, -1)) for name, kind in SECTIONS.items()}
    sent = settings_for(Config("c", (), has_auto_shards=True, **sections), level)
    paths = {f"{section}.{name}" for section in SECTIONS for name in sent.get(section, ())}
    assert paths == {*known.split()}, "a new setting needs `Since(level)`"
    assert sent["shards"] == (16 if level == 1 else "auto")


@pytest.mark.middle_release
def test_a_node_of_the_second_release_joins_through_a_member_with_a_later_setting(tmp_path: Path) -> None:
    second = {"PYTHONPATH": str(released(SECOND_RELEASE, tmp_path))}
    with served_cluster(tmp_path, nodes=1, shards=1, environment=second) as cluster:
        cluster.stop("n1")
        cluster.node_environment["n1"] = {"PYTHONPATH": str(PROJECT), "KVSTORE_ETCD_TXN_OPS_MAX": "500"}
        cluster.start()
        cluster.wait_until_served(60)
        newcomer = cluster.join()

        def is_member() -> bool:
            assert cluster.is_running(newcomer), cluster.log(newcomer)
            rows = cluster.get("n1", "/v1/nodes")["nodes"]
            return any((row["id"], row["state"]) == (newcomer, "member") for row in rows)

        cluster.wait_until(is_member, 60, "the node has not joined")
        assert "does not know the setting etcd" in cluster.log("n1")


@pytest.mark.middle_release
def test_keys_that_level_2_reserves_hold_up_an_upgrade_and_a_restore(tmp_path: Path) -> None:
    backup, second = str(tmp_path / "backup"), {"PYTHONPATH": str(released(SECOND_RELEASE, tmp_path))}
    with served_cluster(tmp_path, nodes=1, shards=1, environment=second) as old:
        assert kvctl(old, "put", "_redis/mine", "1").returncode == 0
        assert kvctl(old, "backup", "create", backup).returncode == 0
        old.stop("n1")
        old.environment.clear()
        old.start()
        old.wait_until_served(60)
        refused = kvctl(old, "cluster", "upgrade")
        assert (refused.returncode, "_redis/mine" in refused.stderr) == (7, True)
        assert kvctl(old, "del", "_redis/mine").returncode == 0
        assert kvctl(old, "cluster", "upgrade", "-o", "jsonl").stdout == RAISED
        refused = kvctl(old, "backup", "restore", backup)
        assert refused.returncode != 0
        assert "the backup has the key _redis/mine" in refused.stderr
        assert kvctl(old, "backup", "restore", "--abort").returncode == 0
        assert kvctl(old, "put", "a", "1").returncode == 0


@pytest.mark.middle_release
def test_a_resp_address_that_a_release_ignored_does_not_stop_the_upgrade(tmp_path: Path) -> None:
    second = {"PYTHONPATH": str(released(SECOND_RELEASE, tmp_path))}
    with served_cluster(tmp_path, nodes=1, shards=1, environment=second, redis=True) as old:
        address = split_address(old.redis["n1"])
        old.stop("n1")
        old.environment.clear()
        with socket.create_server(address):
            old.start()
            old.wait_until_served(60)
            assert "cannot listen on resp address" in old.log("n1")
        old.stop("n1")
        old.start()
        old.wait_until_served(60)
        with closing(RespPeer(address)) as peer:
            assert b"kvctl cluster upgrade" in peer.exchange([[b"INCR", b"a"]])[0][1]
            assert kvctl(old, "cluster", "upgrade").returncode == 0
            wait_until_answering(old.redis["n1"])
            assert peer.exchange([[b"INCR", b"a"]]) == [(":", b"1")]
        old.stop("n1")
        with socket.create_server(address):
            refused = subprocess.run(old.command("n1"), capture_output=True, text=True, timeout=60)
        assert (refused.returncode, "cannot start: cannot listen on resp" in refused.stderr) == (1, True)


OLD_PROGRAM = """
import sys
from kvstore.apps import Limiter
from kvstore.client import Client

limiter = Limiter(Client(sys.argv[1]))
for path in sys.stdin:
    verdict = limiter.check(ip="10.0.0.1", endpoint=f"GET {path.strip()}")
    print(200 if verdict.allowed else verdict.status, flush=True)
"""


@pytest.mark.middle_release
def test_limiters_and_gateways_of_the_second_release_obey_a_block_and_no_shadow(tmp_path: Path) -> None:
    (place := tmp_path / "release").mkdir()
    released(SECOND_RELEASE, place)
    with ExitStack() as stack:
        cluster = stack.enter_context(served_cluster(tmp_path, nodes=1, shards=1))
        kv = stack.enter_context(Client(node := cluster.client["n1"]))
        tried = {"by": "ip", "rate": "1/hour", "shadow": True, "on_outage": "closed", "prefetch": 0.5}
        kv.fetch("PUT", "/v1/limits/policies/tried", tried)
        kv.fetch("PUT", "/v1/limits/policies/retired", {"by": "all", "endpoints": "/v0", "rate": 0})

        def start(*arguments: str, **pipes: int) -> subprocess.Popen[str]:
            process = subprocess.Popen([sys.executable, *arguments], cwd=place, text=True, **pipes)
            stack.enter_context(process)
            stack.callback(process.kill)
            return process

        listen, admin = (f"127.0.0.1:{port}" for port in free_ports(2))
        settings = {"listen": listen, "admin": admin, "store": [node], "auth": "none"}
        # The gateway's own admin port stands in for a service.
        settings |= {
            "backends": {"b": {"urls": [f"http://{admin}"]}},
            "routes": [{"match": "/*", "backend": "b"}],
        }
        (place / "gateway.yaml").write_text(yaml.safe_dump(settings))
        start("-m", "kvstore.gateway", "--config", "gateway.yaml")
        program = start("-c", OLD_PROGRAM, node, stdin=subprocess.PIPE, stdout=subprocess.PIPE)

        def through_gateway(path: str) -> int | None:
            try:
                with urlopen(f"http://{listen}{path}") as response:
                    return response.status
            except HTTPError as error:
                with error:
                    return error.code
            except OSError:
                return None

        def statuses(path: str) -> set[int | None]:
            print(*[path] * 3, sep="\n", file=program.stdin, flush=True)
            return {
                each for _ in range(3) for each in (int(program.stdout.readline()), through_gateway(path))
            }

        cluster.wait_until(lambda: through_gateway("/livez") == 200, 60, "the gateway does not serve")
        assert (statuses("/livez"), statuses("/v0")) == ({200}, {429})
        counted = kv.fetch("POST", "/v1/limits/peek", {"policy": "tried", "subject": "ip:10.0.0.1"})
        assert counted["limits"][0]["remaining"] == 0
        cluster.kill("n1")
        assert statuses("/livez") == {200}


def use_all_that_is_new(cluster: LocalCluster) -> None:
    """Use the new features on data directories that the first release created."""
    made = Certificates(cluster.directory / "certs", "target")
    files = certificate_files(str(made.directory))
    for name in cluster.names:
        made.node(name)
        assert cluster.stop(name) == 0
    for file in (cluster.config, cluster.data[cluster.names[-1]] / "cluster.yaml"):
        tls = {"client": files, "peer": files, "allow_plain": True}
        file.write_text(yaml.safe_dump(yaml.safe_load(file.read_text()) | {"tls": tls}))
    cluster.start()
    cluster.wait_until_served(60)
    backup = str(cluster.directory / "backup")
    for command in (
        "cache create pages --capacity 1MiB",
        "gateway token create",
        f"backup create {backup}",
        f"backup verify {backup}",
        "auth enable",
    ):
        done = kvctl(cluster, *command.split(), "--timeout", "30s")
        assert done.returncode == 0, done.stderr
    with Client(f"https://{cluster.client['n1']}", tls=made.ca, token=done.stdout.strip(), timeout=30) as kv:
        check = {"limits": [{"name": "once", "subject": "ann", "rate": 1, "period": "hour"}]}
        assert [kv.fetch("POST", "/v1/limits/check", check, once=True)["allowed"] for _ in range(2)] == [
            True,
            False,
        ]
        kv.fetch("PUT", "/v1/experiments/button", {"variants": {"green": 1}})
        assert Experiments(kv).variant("button", user="ann").name == "green"
        assert SharedCache(kv, "pages").get_or_load("a", lambda key: b"1") == b"1"


@pytest.mark.parametrize("level", [0, len(RELEASES) - 1])
@pytest.mark.always
def test_a_directory_of_the_first_or_last_release_opens_unchanged(tmp_path: Path, level: int) -> None:
    release = str(released(list(RELEASES.values())[level], tmp_path))
    with served_cluster(tmp_path, nodes=1, shards=1, environment={"PYTHONPATH": release}) as old:
        old.wait_until(
            lambda: old.get("n1", "/v1/cluster").get("feature_level") == (level or None),
            60,
            "not that release",
        )
        assert kvctl(old, "put", "a", "1").returncode == 0
        old.stop("n1")
        old.environment.clear()
        old.start()
        old.wait_until_served(60)
        assert kvctl(old, "get", "a").stdout == "1"
        assert old.get("n1", "/v1/cluster")["feature_level"] == level
        old.stop("n1")
        old.environment["PYTHONPATH"] = release
        old.start()
        old.wait_until_served(60)
        assert kvctl(old, "get", "a").stdout == "1"
