"""A node raises an outdated data directory only together with the others, and changes nothing until then.

The directories are today's with a lower level in their identity. `tests/stored` has those of real releases.
"""

import asyncio
import json
import subprocess
from urllib.error import HTTPError

import pytest
from msgspec.structs import replace

from kvstore import levels
from kvstore.base.config import split_address
from kvstore.client import Client
from kvstore.node.boot.identity import VERSION, decode_identity, encode_identity
from tests.support.local_cluster import kvctl, served_cluster
from tests.support.processes import until
from tests.unit.node.peers.linked_nodes import N3, Node

LEVEL = 4


def identity_of(cluster, name):
    path = cluster.data[name] / "identity"
    return decode_identity(path.read_bytes(), str(path))


def files_of(cluster, name):
    return {path: path.read_bytes() for path in cluster.data[name].rglob("*") if path.is_file()}


@pytest.fixture
def cluster(tmp_path):
    with served_cluster(tmp_path, shards=1) as cluster:
        with Client(*cluster.client.values(), timeout=30.0) as client:
            client.put("kept", "yes")
        for name in cluster.names:
            cluster.kill(name)
            old = identity_of(cluster, name)
            old = replace(old, version=VERSION + LEVEL, accepted=replace(old.accepted, level=LEVEL))
            (cluster.data[name] / "identity").write_bytes(encode_identity(old))
        yield cluster


def assert_serves(cluster, name):
    with Client(cluster.client[name], timeout=60.0) as client:
        assert client.get("kept").value == b"yes"


def test_a_node_changes_nothing_until_a_majority_runs_this_release(cluster):
    before = files_of(cluster, "n1")
    checked = subprocess.run([*cluster.command("n1"), "--check"], capture_output=True, text=True, check=True)
    assert f"is at feature level {LEVEL}, and must be raised" in checked.stderr

    cluster.start("n1")
    until(lambda: "2 of 3 machines must run this release" in cluster.log("n1"))
    assert f"n2: no link to {cluster.peer['n2']}" in cluster.log("n1")
    assert cluster.get("n1", "/livez") == {"status": "ok"}
    with pytest.raises(HTTPError) as refused:
        cluster.get("n1", "/readyz")
    assert refused.value.code == 503
    assert "raises its data directory" in json.load(refused.value)["detail"]
    assert cluster.stop("n1") == 0
    assert files_of(cluster, "n1") == before

    cluster.start("n1", "n2")
    assert_serves(cluster, "n1")
    # The last node learns from nodes that already serve.
    cluster.start("n3")
    cluster.wait_until_served(60)
    assert all(identity_of(cluster, name).min_level >= levels.OLDEST for name in cluster.names)


@pytest.mark.slow
@pytest.mark.parametrize("supported", [LEVEL, levels.OLDEST])
async def test_a_majority_waits_while_a_member_runs_an_older_release(cluster, supported):
    older = Node(N3, cluster="target")
    older.handshake.cluster_id = identity_of(cluster, "n3").cluster_id
    features = older.handshake.features
    features.level, features.supported, features.release = LEVEL, supported, "0.5.0"
    older.handshake.problem_with_release = lambda theirs: None
    await older.listen(split_address(cluster.peer["n3"])[1])
    before = files_of(cluster, "n1")

    cluster.start("n1", "n2")
    for name in ("n1", "n2"):
        await asyncio.to_thread(until, lambda name=name: "n3 still runs release 0.5.0" in cluster.log(name))
    async with older.links.dialling():
        assert "waits to raise" in await older.links.ask_for_hello("n1", cluster.peer["n1"])
    assert files_of(cluster, "n1") == before

    await older.links.close()
    await asyncio.to_thread(assert_serves, cluster, "n1")


@pytest.mark.slow
async def test_a_node_follows_a_raised_member_that_has_joined_in_its_absence(cluster):
    joined = Node("n4", cluster="target")
    joined.handshake.cluster_id = identity_of(cluster, "n1").cluster_id
    await joined.listen()
    joined.addresses.announce("n4", f"127.0.0.1:{joined.port}", "127.0.0.1:1")
    cluster.start("n1")
    await asyncio.to_thread(until, lambda: "2 of 3 machines must run this release" in cluster.log("n1"))

    async with joined.links.dialling():
        await joined.links.ask_for_hello("n1", cluster.peer["n1"])
    await asyncio.to_thread(until, lambda: "is raised to feature level" in cluster.log("n1"))
    await joined.links.close()


@pytest.mark.slow
def test_the_survivor_of_a_lost_majority_is_raised_on_the_operators_word(cluster):
    command = cluster.command
    cluster.command = lambda name: [*command(name), "--raise-without-majority"]
    cluster.start("n1")
    until(lambda: kvctl(cluster, "cluster", "recover", "--dead", "n2,n3", asked="n1").returncode == 0)
    done = kvctl(cluster, "cluster", "recover", "--dead", "n2,n3", "--yes", asked="n1")
    assert done.returncode == 0, done.stderr
    with Client(cluster.client["n1"], timeout=60.0) as client:
        client.put("again", "yes")
