"""Real processes: what `kvctl backup follow` carries, and a short chaos run of it."""

import json
import subprocess
import urllib.request
from base64 import b64decode, b64encode
from pathlib import Path

import pytest
import redis

from chaos import moments
from kvstore.client import Client
from tests.support.following import done, recorded
from tests.support.kvctl import run_kvctl
from tests.support.local_cluster import PROJECT, LocalCluster, served_cluster

pytestmark = pytest.mark.slow


def test_random_moments_of_a_bank_restore_after_kills_and_a_split(tmp_path: Path) -> None:
    options = moments.Options(tmp_path, seed=1, seconds=0, restores=1, clients=2, think_s=0.1)
    assert moments.run(options) == []


def etcd(cluster: LocalCluster, path: str, **fields: object) -> dict:
    body = json.dumps(fields, default=lambda content: b64encode(content).decode()).encode()
    with urllib.request.urlopen(f"http://{cluster.etcd['n1']}/v3/{path}", body, timeout=60) as reply:
        return json.load(reply)


def test_a_moment_has_everything_that_was_written_since_the_full_backup(tmp_path: Path) -> None:
    directory, ports = tmp_path / "archive", {"nodes": 1, "etcd": True, "redis": True}
    with (
        served_cluster(tmp_path / "old", shards=4, **ports) as old,
        Client(old.client["n1"], timeout=60) as kv,
        redis.Redis.from_url(f"redis://{old.redis['n1']}/3") as db,
    ):
        done(old, "lease", "grant", "1h", "--id", "ended")
        kv.put("of the ended lease", "v", lease="ended")
        kv.put("deleted", "v")
        kv.put("timed/before", "v", ttl=3000)
        command = moments.kvctl_command(old, "backup", "follow", str(directory))
        with subprocess.Popen(command, cwd=PROJECT) as archiver:
            try:
                recorded(old, directory)
                kv.revoke("ended")
                kv.delete("deleted")
                kv.put("expired", "v", ttl=0.1)
                kv.put("timed/after", b"\xff", ttl=3000, content_type="a/b")
                done(old, "lease", "grant", "1h", "--id", "held")
                kv.put("leased", "v", lease="held")
                done(old, "role", "set", "shop", "read shop/")
                done(old, "user", "add", "ann", "--role", "shop")
                done(old, "quota", "set", "timed", "--prefix", "timed/", "--keys", "1")
                kv.fetch("PUT", "/v1/limits/policies/p", {"by": "user", "rate": "1/hour"})
                lease = etcd(old, "lease/grant", TTL=3000)["ID"]
                for value in (b"1", b"2"):
                    etcd(old, "kv/put", key=b"e", value=value, lease=lease)
                of_etcd = etcd(old, "kv/range", key=b"e")["kvs"]
                db.set("string", "v", ex=3000)
                db.hset("hash", mapping={"a": 1, "b": 2})
                db.hdel("hash", "b")
                db.rpush("list", 1, 2)
                for value in ("done", "waiting"):
                    kv.queue("jobs").put(value)
                with next(iter(kv.queue("jobs"))):
                    pass
                old.wait_until(lambda: kv.get("expired") is None, 60, "the key has not expired")
                moment = recorded(old, directory)
                kv.delete_all()
                db.flushdb()
                kv.queue("jobs").delete()
                undo = ("backup", "restore", str(directory), "--at", moment, "--prefix", "jo", "--yes")
                undone = run_kvctl(*undo, "--endpoints", old.client["n1"])
                assert (undone.exit_code, "the queue jobs had 1 item(s)" in undone.stderr) == (7, True)
                etcd(old, "lease/revoke", ID=lease)
                done(old, "quota", "rm", "timed")
                done(old, "user", "add", "late", "--role", "shop")
                recorded(old, directory)
                assert (
                    "the newest moment"
                    in run_kvctl(
                        "doctor", "--backups", str(directory), "--endpoints", old.client["n1"]
                    ).stdout
                )
            finally:
                archiver.terminate()
        assert (archiver.returncode, list(directory.glob("*/open/*"))) == (143, [])
    with (
        served_cluster(tmp_path / "new", shards=2, **ports) as new,
        Client(new.client["n1"], timeout=60) as kv,
        redis.Redis.from_url(f"redis://{new.redis['n1']}/3") as db,
    ):
        done(new, "backup", "restore", str(directory), "--at", moment)
        items = {item.key: item for item in kv.scan(with_ttl=True) if not item.key.startswith(b"_")}
        assert list(items) == [b"leased", b"timed/after", b"timed/before"]
        assert (items[b"timed/after"].value, items[b"timed/after"].content_type) == (b"\xff", "a/b")
        assert all(2500 < items[key].ttl_s < 3000 for key in (b"timed/after", b"timed/before"))
        assert items[b"leased"].lease == "held"
        assert "ended" not in {each.id for each in kv.leases()}
        users = done(new, "user", "ls")
        assert ("ann" in users, "late" in users) == (True, False)
        assert kv.fetch("GET", "/v1/limits/policies/p")
        assert [each["name"] for each in kv.fetch("GET", "/v1/quotas")["quotas"]] == ["timed"]
        assert etcd(new, "kv/range", key=b"e")["kvs"] == of_etcd
        assert list(map(b64decode, etcd(new, "lease/timetolive", ID=lease, keys=True)["keys"])) == [b"e"]
        assert (db.hgetall("hash"), db.lrange("list", 0, -1)) == ({b"a": b"1"}, [b"1", b"2"])
        assert 2500 < db.ttl("string") <= 3000
        assert kv.queue("jobs").length() == 1
        with next(iter(kv.queue("jobs"))) as job:
            assert job.value == b"waiting"
