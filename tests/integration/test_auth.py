"""Authentication is turned on in a cluster of real processes under load, and no call fails."""

import subprocess
import sys
import urllib.error
from pathlib import Path

import pytest

from kvstore.client import Client
from kvstore.errors import Denied, Unauthenticated
from tests.support.counting import Load
from tests.support.local_cluster import LocalCluster, kvctl, served_cluster

pytestmark = pytest.mark.slow


def run(cluster: LocalCluster, *arguments: str) -> str:
    done = kvctl(cluster, *arguments)
    assert done.returncode == 0, done.stderr
    return done.stdout.strip()


def test_names_are_asked_for_without_a_failed_call(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with served_cluster(tmp_path, shards=4) as cluster:
        addresses = list(cluster.client.values())
        nameless = Load("nameless", Client(*addresses, timeout=20))
        run(cluster, "role", "set", "counting", "read named/", "write named/")
        early = Load(
            "named/early",
            Client(*addresses, timeout=20, token=run(cluster, "user", "add", "early", "--role", "counting")),
        )
        run(cluster, "auth", "enable", "--observe")
        # The credentials are used at once, at nodes that do not know them yet.
        late = Load(
            "named/late",
            Client(*addresses, timeout=20, token=run(cluster, "user", "add", "late", "--role", "counting")),
        )
        nameless.end()
        admin = run(cluster, "auth", "enable")
        monkeypatch.setenv("KVCTL_TOKEN", admin)
        cluster.token = admin
        cluster.wait_until(lambda: refuses_strangers(cluster), 30, "some node still asks for no name")
        late.wait_for_more(20)
        early.wait_for_more(20)
        late.end()
        early.end()
        assert nameless.failures == early.failures == late.failures == []

        with Client(*addresses, timeout=20, token=admin) as client:
            for key, count in (nameless.counted + early.counted + late.counted).items():
                item = client.get(key)
                assert item is not None
                assert (key, item.value) == (key, b"%d" % count)
        with Client(*addresses) as client, pytest.raises(Unauthenticated):
            client.get("named/late/0")
        late_token = run(cluster, "user", "token", "late")
        with Client(*addresses, token=late_token) as client:
            assert client.get("named/late/0") is not None
            with pytest.raises(Denied, match="read other"):
                client.get("other")
        last = kvctl(cluster, "user", "rm", "admin")
        assert last.returncode == 7, last.stderr


def refuses_strangers(cluster: LocalCluster) -> bool:
    token, cluster.token = cluster.token, None
    try:
        for name in cluster.names:
            try:
                cluster.get(name, "/v1/info")
            except urllib.error.HTTPError as error:
                if error.code != 401:
                    return False
            else:
                return False
        return True
    finally:
        cluster.token = token


def test_an_administrator_is_entered_on_a_stopped_nodes_machine(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with served_cluster(tmp_path, shards=1) as cluster:
        cluster.token = run(cluster, "auth", "enable")
        assert cluster.stop("n2") == 0
        lost = kvctl(cluster, "user", "ls", asked="n1")
        assert lost.returncode == 5, lost.stderr
        token = run(cluster, "auth", "reset", "--data", str(cluster.data["n2"]), "--user", "eve")
        cluster.start("n2")
        monkeypatch.setenv("KVCTL_TOKEN", token)
        cluster.wait_until(
            lambda: kvctl(cluster, "user", "ls", asked="n1").returncode == 0, 60, "eve is not known"
        )
        assert "eve" in run(cluster, "auth", "status")


TRIAL = """
certs=$(dirname $KVCTL_CA)
kvctl role set reader 'read a' && kvctl user add ann --role reader > /dev/null && kvctl put a 1
kvctl cert client ann --dir $certs && kvctl cert node n4 --host 127.0.0.1 --dir $certs
export ADMIN=$KVCTL_TOKEN KVCTL_TOKEN=
kvctl --cert $certs/ann.crt --key $certs/ann.key get a; echo " by certificate $?"
kvctl --cert $certs/ann.crt --key $certs/ann.key get b; echo "not all $?"
kvctl get a; echo "nobody $?"
cd $certs/..
$(KVCTL_TOKEN=$ADMIN kvctl node add n4 -o raw) &
joining=$!
for look in $(seq 120); do
  KVCTL_TOKEN=$ADMIN kvctl node ls | grep -q "^n4 .* yes" && echo joined && break
  sleep 0.25
done
kill $joining; wait $joining
"""


def test_a_secure_demo_knows_users_by_certificate_and_takes_a_node(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("KVCTL_TOKEN_FILE", "/of/another/cluster")
    demo = [
        sys.executable,
        "-m",
        "kvstore.cli",
        "demo",
        "--secure",
        "--nodes",
        "1",
        "--shards",
        "1",
        "--exec",
        TRIAL,
    ]
    done = subprocess.run(demo, capture_output=True, text=True, timeout=200, check=False)
    assert done.stdout.splitlines() == ["1 by certificate 0", "not all 5", "nobody 5", "joined"], done.stderr
