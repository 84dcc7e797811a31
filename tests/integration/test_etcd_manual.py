"""Real nodes and the real etcdctl: the page "Coming from etcd", and programs that go on after a restore."""

import json
import subprocess
from contextlib import contextmanager

import pytest

from tests.integration.page_runs import Demo, environment, follow  # noqa: F401 - a fixture
from tests.support.local_cluster import kvctl, served_cluster
from tests.support.real_etcd import real_etcd

pytestmark = pytest.mark.slow


@contextmanager
def cluster_with_port(directory, **options):
    with served_cluster(directory, etcd=True, **options) as cluster:

        def lists_all():
            return etcdctl(cluster.etcd["n1"], "member", "list").stdout.count("started") == len(cluster.names)

        cluster.wait_until(lists_all, 60, "the etcd port lacks members")
        yield cluster


def etcdctl(address, *arguments):
    command = ["etcdctl", "--endpoints", address, "--command-timeout", "30s", *arguments]
    return subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)


def keys_at(address):
    return json.loads(etcdctl(address, "get", "--prefix", "", "-w", "json").stdout).get("kvs", [])


def test_every_block_of_the_page_does_what_the_page_says(environment, tmp_path):  # noqa: F811
    with cluster_with_port(tmp_path / "new", nodes=1, shards=2) as cluster, real_etcd(tmp_path) as old:
        for key, value in (("old/b", "2"), ("old/a", "é\n"), ("old/empty", "")):
            assert etcdctl(old.address, "put", key, value).returncode == 0
        variables = {
            "KVCTL_ENDPOINTS": cluster.client["n1"],
            "ETCDCTL_ENDPOINTS": cluster.etcd["n1"],
            "OLD": old.address,
        }
        demo = Demo((), (), environment | variables)
        follow("docs/guides/etcd.md", demo, tmp_path, "tests/integration/test_etcd_manual.py")
        in_order = ("get", "--prefix", "old/", "--sort-by", "MODIFY")
        assert etcdctl(cluster.etcd["n1"], *in_order).stdout == etcdctl(old.address, *in_order).stdout != ""


@contextmanager
def locking(address):
    command = ["etcdctl", "--endpoints", address, "lock", "--ttl", "60", "job"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        try:
            yield process
        finally:
            process.kill()


def test_a_held_lock_survives_a_restore_into_other_shards(tmp_path):
    backup = str(tmp_path / "backup")
    with cluster_with_port(tmp_path / "old", nodes=1, shards=4) as old, locking(old.etcd["n1"]) as holder:
        held = holder.stdout.readline().strip()
        # This claim is younger than the holder's, and comes first in the order of keys.
        for key in ("job/0", "config", "config"):
            etcdctl(old.etcd["n1"], "put", key, "v")
        before = keys_at(old.etcd["n1"])
        assert kvctl(old, "backup", "create", backup).returncode == 0

    with cluster_with_port(tmp_path / "new", shards=2) as new:
        restored = kvctl(new, "backup", "restore", backup)
        assert restored.returncode == 0, restored.stderr
        address = new.etcd["n2"]
        assert keys_at(address) == before
        first = etcdctl(address, "get", "--prefix", "job/", "--sort-by", "CREATE", "--limit", "1")
        assert first.stdout.split() == [held]
        assert "has been compacted" in etcdctl(address, "watch", "config", "--rev", "3").stderr
        lease = held.removeprefix("job/")
        assert "TTL(60)" in etcdctl(address, "lease", "keep-alive", "--once", lease).stdout
        etcdctl(address, "del", "job/0")
        with locking(address) as waiter:
            new.wait_until(lambda: len(keys_at(address)) == 3, 30, "the waiter has no key")
            etcdctl(address, "lease", "revoke", lease)
            assert waiter.stdout.readline().startswith("job/")
        assert len(keys_at(address)) == 2
