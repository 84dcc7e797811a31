"""Real processes: a mirror that is killed, is away too long, and meets a promotion."""

import json
import os
import signal
import subprocess
import sys
import time
from base64 import b64encode
from contextlib import ExitStack
from pathlib import Path
from urllib.request import urlopen

import pytest
import redis

from chaos import moments
from chaos.moments import kvctl_command
from kvstore.client import Client
from kvstore.errors import KvError, NotReady, ReadOnly, Unauthenticated
from kvstore.rules.access import tokens
from tests.support.kvctl import run_kvctl
from tests.support.local_cluster import PROJECT, kvctl, served_cluster
from tests.support.transfers import OPENING, Transfers, balance, open_accounts

ACCOUNTS = 20


@pytest.mark.slow
def test_a_mirror_resumes_copies_again_when_told_to_and_ends_at_the_promotion(tmp_path: Path) -> None:
    with ExitStack() as stack:
        source = stack.enter_context(served_cluster(tmp_path / "source", nodes=1, shards=4))
        standby = stack.enter_context(served_cluster(tmp_path / "standby", nodes=1, shards=2))
        [here], [there] = source.client.values(), standby.client.values()
        kv, copy = (stack.enter_context(Client(each, timeout=30.0, stale=True)) for each in (here, there))

        def mirror(*options: str, ends: tuple[str, str] = (here, there)) -> subprocess.Popen[str]:
            command = [sys.executable, "-m", "kvstore.cli", "mirror", "--endpoints", ends[0], "--to", ends[1]]
            process = subprocess.Popen(
                [*command, *options], cwd=PROJECT, env=os.environ, stderr=subprocess.PIPE, text=True
            )
            stack.enter_context(process)
            stack.callback(process.kill)
            return process

        def refusal(process: subprocess.Popen[str]) -> str:
            _, text = process.communicate(timeout=120)
            assert process.returncode == 7, text
            return text

        def catch_up(mark: str) -> None:
            def has_mark() -> bool:
                try:
                    return copy.get(mark) is not None
                except KvError:
                    return False

            kv.put(mark, "")
            standby.wait_until(has_mark, 120, f"the standby lacks {mark}")

        open_accounts(kv, ACCOUNTS)
        kv.put("large", bytes(1 << 20))
        kv.put("doomed", "")
        running = mirror()
        catch_up("first")
        with pytest.raises(ReadOnly):
            copy.put("first", "")
        with Client(there, timeout=600) as plain:
            for read in (lambda: plain.get("first"), lambda: next(plain.watch(key="first"))):
                with pytest.raises(NotReady, match="stale=True"):
                    read()
        with copy.watch(key="watched") as watch, Client(there, here, timeout=30.0) as both:
            assert both.get("first") is not None
            assert not both._driver.core.routes.is_standby
            assert watch.next(0.1) is None
        for words in (
            ("role", "set", "shop"),
            ("user", "add", "ann"),
            ("user", "set", "ann", "--role", "shop"),
        ):
            assert run_kvctl("--endpoints", f"{there},{here}", "--timeout", "60s", *words).exit_code == 0
        assert kv.fetch("GET", "/v1/users/ann")["roles"] == ["shop"]
        assert "first" in kvctl(standby, "export", "first").stdout
        assert kvctl(standby, "--stale", "get", "first").returncode == 0
        assert "the source is itself a standby" in refusal(mirror(ends=(there, here)))
        assert "another mirror feeds this standby" in refusal(mirror())
        with urlopen(f"http://{there}/metrics") as metrics:
            assert "\nkv_standby 1" in metrics.read().decode()

        running.kill()
        kv.delete("doomed")
        [reader] = kv.fetch("GET", "/v1/followers")["followers"]
        kv.fetch("DELETE", f"/v1/followers/{reader['name']}")
        kv.put("large", bytes(1 << 20))
        kv.put("doomed", "")
        kv.delete("doomed")
        assert kvctl(source, "cluster", "reclaim").returncode == 0
        assert "--recopy" in refusal(mirror())
        assert copy.get("doomed") is not None

        with Transfers([here], ACCOUNTS, per_s=30, clients=2):
            running = mirror("--recopy")
            catch_up("second")
            catch_up("third")
            fence = kv.fetch("POST", "/v1/locks/job", {"ttl": "60s"})["fence"]
            refused = kvctl(standby, "cluster", "promote")
            assert refused.returncode == 7, refused.stderr
            assert all(way in refused.stderr for way in ("kvctl cluster switchover", "stop it"))
            with pytest.raises(ReadOnly):
                copy.put("first", "")
            running.send_signal(signal.SIGSTOP)
            promoted = kvctl(standby, "cluster", "promote", "-o", "json")
            running.send_signal(signal.SIGCONT)
            assert json.loads(promoted.stdout)["promoted"], promoted.stderr
            assert "has been promoted" in refusal(running)
        assert balance(copy, ACCOUNTS) == ACCOUNTS * OPENING
        assert copy.get("doomed") is None
        assert len(copy.get("large").value) == 1 << 20
        assert copy.fetch("POST", "/v1/locks/job", {"ttl": "60s"})["fence"] > fence


@pytest.mark.slow
def test_the_data_of_all_ports_and_the_users_arrive(tmp_path: Path) -> None:
    root, own = (tokens.make(name, b"\x01", b"s" * 20) for name in ("root", "own"))
    with ExitStack() as stack:
        source, standby = (
            stack.enter_context(
                served_cluster(tmp_path / name, nodes=1, shards=shards, etcd=True, redis=True)
            )
            for name, shards in (("source", 2), ("standby", 4))
        )
        kv = stack.enter_context(Client(source.client["n1"], timeout=60, token=root))
        copy = stack.enter_context(Client(standby.client["n1"], timeout=60, token=own, stale=True))
        db = stack.enter_context(redis.Redis.from_url(f"redis://{source.redis['n1']}/3"))
        body = json.dumps({"key": b64encode(b"e").decode(), "value": b64encode(b"1").decode()}).encode()
        urlopen(f"http://{source.etcd['n1']}/v3/kv/put", body, timeout=60).close()
        db.hset("hash", mapping={"a": "1", "b": "2"})
        for client, name, token in ((kv, "root", root), (copy, "own", own)):
            admin = {"name": name, "tokens": {tokens.id_of(token): tokens.hash_of(token)}}
            client.fetch("PUT", "/v1/auth", {"mode": "on", "admin": admin})
        command = kvctl_command(source, "mirror", "--to", standby.client["n1"])
        environment = os.environ | {"KVCTL_TOKEN": root}
        refused = subprocess.run(command, cwd=PROJECT, env=environment, capture_output=True, timeout=120)
        assert (refused.returncode, b"KVCTL_TO_TOKEN" in refused.stderr) == (5, True), refused.stderr
        running = subprocess.Popen(command, cwd=PROJECT, env=environment | {"KVCTL_TO_TOKEN": own})
        stack.callback(stack.enter_context(running).kill)

        def catch_up() -> None:
            now_ms = time.time() * 1000
            standby.wait_until(
                lambda: (copy.fetch("GET", "/v1/info").get("standby", {}).get("cut_ms") or 0) > now_ms,
                120,
                "the standby has no new cut",
            )

        catch_up()
        db, db_copy = (
            stack.enter_context(
                redis.Redis.from_url(f"redis://root:{root}@{each.redis['n1']}/3", client_name=name)
            )
            for each, name in ((source, None), (standby, "stale-reads"))
        )
        db.hdel("hash", "a")
        db.rpush("list", *range(300))
        db.set("timed", "1", ex=3000)
        kv.queue("jobs").put("first")
        kv.fetch("PUT", "/v1/quotas/logs", {"prefix": "logs/", "max_keys": 5})
        kv.fetch("PUT", "/v1/limits/policies/p", {"by": "user", "rate": 5, "period": "1s"})
        kv.fetch("POST", "/v1/leases", {"id": "held", "ttl": "1h"})
        kv.put("leased", "v", lease="held", content_type="a/b")
        catch_up()
        assert (db_copy.hgetall("hash"), db_copy.llen("list")) == ({b"b": b"2"}, 300)
        resp3 = stack.enter_context(
            redis.Redis.from_url(
                f"redis://root:{root}@{standby.redis['n1']}/3", protocol=3, client_name="stale-reads"
            )
        )

        def roles() -> tuple[object, ...]:
            return (
                db_copy.info("replication")["role"],
                db_copy.role()[0],
                resp3.execute_command("HELLO")[b"role"],
            )

        assert (roles(), resp3.get("timed")) == (("slave", b"slave", b"replica"), b"1")
        with pytest.raises(redis.ReadOnlyError):
            db_copy.lpop("list")
        with pytest.raises(ReadOnly):
            copy.queue("jobs").take(wait=0)
        with Client(standby.client["n1"]) as stranger, pytest.raises(Unauthenticated):
            stranger.get("leased")

        switch = kvctl_command(source, "cluster", "switchover", "--to", standby.client["n1"])
        subprocess.run(
            switch, cwd=PROJECT, env=environment | {"KVCTL_TO_TOKEN": own}, check=True, timeout=120
        )
        assert (db.info("replication")["role"], db.role()[0]) == ("slave", b"slave")
        assert running.wait(120) == 7
        assert db_copy.lpop("list") == b"0"
        assert roles() == ("master", b"master", b"master")
        assert 2500 < db_copy.ttl("timed") <= 3000
        with copy.queue("jobs").take(wait=0) as job:
            assert job.value == b"first"
        assert [each["name"] for each in copy.fetch("GET", "/v1/quotas")["quotas"]] == ["logs"]
        assert copy.fetch("GET", "/v1/limits/policies/p")
        assert copy.get("_etcd/{etcd}/e").value == b"1"
        assert copy.get("leased").content_type == "a/b"
        copy.revoke("held")
        assert copy.get("leased") is None

        def at_old_site(*arguments: str, stderr: int | None = None) -> bytes:
            env = environment | {"REDISCLI_AUTH": own}
            return subprocess.check_output(
                kvctl_command(source, *arguments), cwd=PROJECT, env=env, timeout=120, stderr=stderr
            )

        assert json.loads(at_old_site("export", "leased"))["lease"] == "held"
        url = f"redis://{standby.redis['n1']}/3"
        assert b"its data is old" in at_old_site("export", "--replace", "--to", url, stderr=subprocess.STDOUT)
        assert db_copy.lpop("list") == b"0"
        at_old_site("backup", "create", str(tmp_path / "last"))


@pytest.mark.chaos
@pytest.mark.parametrize("reader", ["standby", "switchover"])
def test_a_promoted_standby_is_exact_after_kills_and_a_split(tmp_path: Path, reader: str) -> None:
    options = moments.Options(tmp_path, seed=1, seconds=10, readers=(reader,), clients=2, think_s=0.1)
    assert moments.run(options) == []
