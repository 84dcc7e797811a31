"""kvctl quota."""

import json
from pathlib import Path
from unittest.mock import patch

import pytest

from kvstore.cli.global_settings import Settings
from kvstore.ports.redis.engine.layout import key_of
from kvstore.service.cluster import quotas
from kvstore.service.diagnosis.disks import disk_uses
from kvstore.store.quotas import use
from kvstore.store.redis.space import prefix_of
from kvstore.types import NodeId
from kvstore.wire.peer import Measures
from tests.support.kvctl import run_kvctl
from tests.support.live_cluster import LiveCluster
from tests.support.shares import few_rows
from tests.unit.cli.conftest import Run


@pytest.fixture(autouse=True)
def _no_wait():
    with patch("kvstore.node.meta.access.IN_FORCE_S", 0.06):
        yield


@pytest.mark.slow
def test_usage_shows_the_largest_prefixes_as_text(run: Run, cluster: LiveCluster) -> None:
    cluster.fill({b"logs/a/%d" % each: b"v" * 92 for each in range(10)} | {b"\x1b/1": b"v", b"top": b""})
    with patch.object(use, "PAGE_RECORDS_MAX", 2):
        lines = [line.split() for line in run("quota", "usage").stdout.splitlines()]
    assert lines[1:4] == [
        ["logs/", "1000", "B", "10"],
        [r"\x1b/", "4", "B", "1"],
        ["(no", "prefix)", "3", "B", "1"],
    ]
    [group] = json.loads(run("quota", "usage", "logs/", "-o", "json").stdout)["groups"]
    assert group == {"space": "keys", "prefix": "logs/a/", "bytes": 1000, "keys": 10}


def test_usage_shows_what_takes_the_disks_without_changing_its_table(run: Run, cluster: LiveCluster) -> None:
    used = [
        ("kv_disk_used_bytes", {"kind": kind}, 1024.0 * n)
        for n, kind in enumerate(("live", "history", "log"), 1)
    ]
    cores = {NodeId(node): Measures(0.0, tuple(used)) for node in ("n1", "n1+1")}
    disks = disk_uses(cores | {NodeId("old"): Measures(0.0, ())})
    assert disks == {"n1": {"live_bytes": 2048, "history_bytes": 4096, "log_bytes": 6144}}
    before = run("quota", "usage").stdout
    with patch.object(quotas, "disk_uses", return_value=disks), patch.object(Settings, "hint") as hint:
        assert run("quota", "usage").stdout == before
        assert json.loads(run("quota", "usage", "-o", "json").stdout)["disks"] == disks
    hint.assert_any_call("disk of n1: live data 2 KiB, history 4 KiB, log 6 KiB")


def test_a_quota_is_set_refuses_and_is_removed(run: Run) -> None:
    done = run("quota", "set", "logs", "--prefix", "logs/", "--bytes", "1KiB")
    assert done.stdout.splitlines()[1].split() == ["logs", "prefix", "logs/", "0", "B", "1", "KiB", "0", "-"]
    refused = run("put", "logs/1", "v" * 1024)
    assert (refused.exit_code, "quota logs allows 1024 bytes" in refused.stderr) == (1, True)
    assert "covers these keys already" in run("quota", "set", "b", "--prefix", "logs/", "--keys", "1").stderr
    assert run("quota", "rm", "logs").exit_code == 0
    assert "there is no quota" in run("quota", "rm", "logs").stderr
    assert json.loads(run("quota", "ls", "-o", "json").stdout) == {"quotas": []}


def test_set_keeps_what_is_not_named_and_none_removes_a_limit(run: Run) -> None:
    def changed(*arguments: str) -> tuple:
        row = json.loads(run("quota", "set", "q", *arguments, "-o", "json").stdout)
        return row.get("prefix"), row["max_bytes"], row["max_keys"]

    assert changed("--prefix", "none", "--bytes", "1KiB", "--keys", "2") == ("none", 1024, 2)
    assert changed("--keys", "0") == ("none", 1024, 0)
    assert changed("--redis", "0", "--bytes", "9") == (None, 9, 0)
    assert changed("--bytes", "none") == (None, None, 0)
    assert "kvctl quota rm" in run("quota", "set", "q", "--keys", "none").stderr


def test_usage_names_the_prefixes_within_a_redis_database(run: Run, cluster: LiveCluster) -> None:
    cluster.fill({prefix_of(2) + key_of(name): b"\0v" for name in (b"acme:1", b"acme:2", b"plain")})
    lines = run("quota", "usage", "--redis", "2").stdout.splitlines()
    assert [(line.split()[0], line.split()[-1]) for line in lines[1:3]] == [("acme:", "2"), ("(no", "1")]
    assert run("quota", "usage", "--redis", "2", "--etcd").exit_code == 2


def test_usage_has_a_row_for_each_queue(run: Run) -> None:
    for name in ("a/{b}", "a/{b}", "mail"):
        assert run("queue", "put", name, "item").exit_code == 0
    lines = run("quota", "usage").stdout.splitlines()
    assert [line.split()[:2] for line in lines[1:3]] == [["(queue)", "a/{b}"], ["(queue)", "mail"]]


def test_usage_counts_the_queues_of_each_tenant_as_their_quota_does(run: Run) -> None:
    def groups(*arguments: str) -> dict[str, tuple[int, int]]:
        found = json.loads(run("quota", "usage", *arguments, "-o", "json").stdout)["groups"]
        return {each["prefix"]: (each["bytes"], each["keys"]) for each in found}

    for command in (
        "put t/{a}/mail job --delay 1h",
        "put t/{a}/sms job",
        "schedule t/{a}/sms nightly job --every 1h --once",
        "put t/b/mail job --delay 1h",
        "put other job",
    ):
        done = run("queue", *command.split())
        assert done.exit_code == 0, done.stderr
    used = {}
    for name, tenant in (("a", "t/{a}/"), ("b", "t/b/")):
        row = json.loads(
            run("quota", "set", name, "--queue-prefix", tenant, "--keys", "9", "-o", "json").stdout
        )
        used[tenant] = (row["used_bytes"], row["used_keys"])
    assert groups("--queues", "t/") == used
    assert groups("--queues", "t/{a}/").keys() == {"t/{a}/mail", "t/{a}/sms"}
    assert groups()["t/b/mail"] == used["t/b/"]
    assert "--queues counts them" in run("quota", "usage", "t/").stderr
    assert run("quota", "usage", "--queues", "--etcd").exit_code == 2


def test_usage_says_into_a_pipe_that_it_has_cut_the_list(run: Run, cluster: LiveCluster) -> None:
    cluster.fill({b"us/%d/k" % each: b"v" for each in range(quotas.GROUPS_MAX)})
    assert "largest" not in run("quota", "usage", "us/").stderr
    cluster.fill({b"us/more/k": b"v"})
    for form in ("table", "json"):
        assert "only the 100 largest prefixes" in run("quota", "usage", "us/", "-o", form).stderr
    assert run("quota", "usage", "us/", "-q").stderr == ""


@pytest.mark.parametrize(
    ("arguments", "problem"),
    few_rows(
        [
            ("q --prefix a", "--bytes, --keys or both"),
            ("q --prefix a --redis 1 --keys 1", "give one of"),
            ("q --prefix a --bytes much", "expected a size"),
            ("q --prefix _ --keys 1", "must not overlap the reserved"),
            ("q --prefix= --keys 1", "must not be empty, because"),
            ("q --queue= --keys 1", "must not be empty"),
            ("q --prefix a --keys -1", "expected a number"),
            ("a/b --prefix a --keys 1", "a quota's name"),
        ],
        8,
    ),
)
def test_a_bad_quota_is_refused(run: Run, arguments: str, problem: str) -> None:
    done = run("quota", "set", *arguments.split())
    assert (done.exit_code != 0, problem in done.stderr) == (True, True), done.stderr


@pytest.mark.slow
def test_a_backup_brings_its_quotas_even_if_the_keys_exceed_them(run: Run, tmp_path: Path) -> None:
    run("put", "logs/1", "v")
    run("quota", "set", "logs", "--prefix", "logs/", "--keys", "0")
    assert run("backup", "create", str(tmp_path / "b")).exit_code == 0
    with LiveCluster() as other:
        done = run_kvctl("--endpoints", other.endpoints[0], "backup", "restore", str(tmp_path / "b"))
        assert done.exit_code == 0, done.stderr
        [row] = other.ask("GET", "/v1/quotas")["quotas"]
        assert (row["name"], row["max_keys"], list(other.keys)) == ("logs", 0, [b"logs/1"])
