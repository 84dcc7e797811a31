"""A new cluster beside the backups or the archive of a lost one."""

import os
import shutil
import subprocess
import sys
from contextlib import contextmanager
from unittest.mock import patch

import msgpack
import pytest

from kvstore.backup.errors import CheckFailed
from kvstore.backup.full.restoring import Restorer
from kvstore.backup_format.manifest import MANIFEST
from kvstore.cli.exit_codes import CHECK_FAILED
from kvstore.store.redis.space import EVENT_SETTINGS, PREFIXES, SCRIPTS, pack_events
from tests.support.kvctl import run_kvctl
from tests.support.live_cluster import LiveCluster
from tests.support.processes import until


def kvctl(cluster, *arguments, code=0):
    done = run_kvctl("--endpoints", cluster.endpoints[0], *map(str, arguments))
    assert done.exit_code == code, done.stderr
    return done.stderr


def test_the_newest_backup_with_the_data_is_restored_once(tmp_path):
    create, restore = ("backup", "create", tmp_path, "--keep", 5), ("backup", "restore", tmp_path, "--once")
    with LiveCluster(seed=1) as lost:
        for key in (b"a", b"b"):
            lost.fill({key: b"1"})
            kvctl(lost, *create)
        assert "was made from this cluster" in kvctl(lost, *restore)
    with LiveCluster(seed=2) as never_restored:
        kvctl(never_restored, *create)
    with LiveCluster(seed=3, awaits_restore=True) as second:
        assert "typo does not exist" in kvctl(
            second, "backup", "restore", tmp_path / "typo", "--once", code=7
        )
        kvctl(second, *restore)
        assert second.keys.keys() == {b"a", b"b"}
        kvctl(second, "del", "a")
        kvctl(second, *create)
        kvctl(second, "del", "b")
        assert "restored before" in kvctl(second, *restore)
        assert not second.keys
    with LiveCluster(seed=4) as third:
        kvctl(third, *restore)
        assert third.keys.keys() == {b"b"}
    with LiveCluster(seed=5) as never_restored, LiveCluster(seed=6) as fourth:
        never_restored.fill({b"stray": b"1"})
        kvctl(never_restored, *create)
        assert "several clusters" in kvctl(fourth, *restore, code=2)


def test_a_restore_names_the_scripts_and_key_events_that_it_drops(tmp_path):
    with LiveCluster(seed=1) as lost, LiveCluster(seed=2) as used, LiveCluster(seed=3) as unused:
        lost.fill({b"a": b"1"})
        kvctl(lost, "backup", "create", tmp_path)
        used.fill({PREFIXES[0] + SCRIPTS + b"0" * 40: b"return 7", EVENT_SETTINGS[0]: pack_events(1, b"xE")})
        with patch.object(Restorer, "_begin", side_effect=CheckFailed("interrupted")):
            said = kvctl(used, "backup", "restore", tmp_path, code=CHECK_FAILED)
        assert "drops this cluster's Redis scripts" in said
        said = kvctl(used, "backup", "restore", tmp_path)
        assert "CONFIG SET notify-keyspace-events xE" in said
        assert "Redis" not in kvctl(unused, "backup", "restore", tmp_path)


def test_an_abort_lets_clients_in_only_on_request():
    with LiveCluster(seed=1) as new:
        begin = msgpack.packb({"step": "begin", "id": b"backup"})
        new.exchange("n1", "POST", "/v1/restore", {"Content-Type": "application/msgpack"}, begin)
        assert "needs --abort" in kvctl(new, "backup", "restore", "-", "--keep-closed", code=2)
        assert "either" in kvctl(new, "backup", "restore", "--abort", "--open", "--keep-closed", code=2)
        for more in ([], ["--keep-closed"]):
            assert "empty and closed" in kvctl(new, "backup", "restore", "--abort", *more)
            assert new.exchange("n1", "PUT", "/v1/kv/a", {}, b"1").status == 503
        assert "warning: the store is open" in kvctl(new, "backup", "restore", "--abort", "--open")
        assert new.exchange("n1", "PUT", "/v1/kv/a", {}, b"1").status == 201


def test_a_damaged_backup_is_passed_over_only_for_a_newer_one_with_keys(tmp_path):
    def damaged(name):
        (tmp_path / name).mkdir()
        (tmp_path / name / MANIFEST).write_text("{")
        return tmp_path / name

    create, restore = ("backup", "create", tmp_path, "--keep", 5), ("backup", "restore", tmp_path, "--once")
    old = damaged("2001-01-01T000000Z")
    with LiveCluster(seed=1) as lost, LiveCluster(seed=2) as new:
        assert f"{old} may have the newest data" in kvctl(new, *restore, code=CHECK_FAILED)
        kvctl(lost, *create)
        assert f"{old} may have the newest data" in kvctl(new, *restore, code=CHECK_FAILED)
        lost.fill({b"a": b"1"})
        kvctl(lost, *create)
        for name in ("2999-01-01T000000Z", "by-hand"):
            os.utime(damaged(name) / MANIFEST, (2**32, 2**32))
            assert f"{name} may have the newest data" in kvctl(new, *restore, code=CHECK_FAILED)
            shutil.rmtree(tmp_path / name)
        os.utime(damaged("by-hand") / MANIFEST, (0, 0))
        assert f"the older backup {old} cannot be read" in kvctl(new, *restore)
        assert new.keys.keys() == {b"a"}


@pytest.mark.slow
def test_an_archiver_goes_on_with_another_cluster_only_once_that_is_restored(tmp_path):
    archive, log = tmp_path / "archive", tmp_path / "log"

    @contextmanager
    def following(cluster):
        words = ["--endpoints", cluster.endpoints[0], "backup", "follow", archive, "--await-restore"]
        with (
            log.open("w") as file,
            subprocess.Popen([sys.executable, "-m", "kvstore.cli", *words], stderr=file) as process,
        ):
            try:
                yield
            finally:
                process.kill()

    with LiveCluster(seed=1) as lost:
        lost.fill({b"a": b"1"})
        with following(lost):
            until(lambda: "finished" in log.read_text())
    [series] = archive.glob("series-*")
    files = sorted(archive.rglob("*"))
    with LiveCluster(seed=2) as second, following(second):
        until(lambda: "waiting for `kvctl backup restore`" in log.read_text())
        assert sorted(archive.rglob("*")) == files
        kvctl(second, "backup", "restore", archive)
        until(lambda: "finished" in log.read_text())
    assert [each.name for each in archive.glob("earlier/*/*")] == [series.name]
    # First from the new archive, and then as if its cluster had been lost before its first full backup.
    for seed, is_earlier in ((3, False), (4, True)):
        with LiveCluster(seed=seed) as later:
            assert ("/earlier/" in kvctl(later, "backup", "restore", archive, "--once")) == is_earlier
            assert later.keys.keys() == {b"a"}
        for each in archive.glob("series-*"):
            shutil.rmtree(each)
