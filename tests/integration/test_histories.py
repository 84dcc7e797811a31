"""Real processes: copies of a source that is set back to a snapshot of its disk, or upgraded."""

import shutil
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from unittest.mock import patch

import pytest

from chaos.moments import kvctl_command
from kvstore.backup.archive import layout
from kvstore.backup.full import files
from kvstore.client import Client
from kvstore.errors import KvError
from tests.support.following import done, recorded
from tests.support.kvctl import run_kvctl
from tests.support.local_cluster import PROJECT, LocalCluster, kvctl, served_cluster
from tests.support.releases import LAST_RELEASE, LAST_VERSION, released

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def release(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return released(LAST_RELEASE, tmp_path_factory.mktemp("release"))


@contextmanager
def running(cluster: LocalCluster, *arguments: str, tree: Path = PROJECT) -> Iterator[None]:
    with subprocess.Popen(kvctl_command(cluster, *arguments), cwd=tree) as process:
        try:
            yield
        finally:
            process.kill()


@contextmanager
def stopped(cluster: LocalCluster) -> Iterator[Path]:
    cluster.kill("n1")
    yield cluster.data["n1"]
    cluster.start()
    cluster.wait_until_served(120)


def set_back(cluster: LocalCluster, snapshot: Path) -> None:
    with stopped(cluster) as directory:
        shutil.rmtree(directory)
        snapshot.rename(directory)


def put(cluster: LocalCluster, *keys: str) -> None:
    for key in keys:
        done(cluster, "put", key, "v")


def keys_of(cluster: LocalCluster) -> list[str] | None:
    with suppress(KvError), Client(cluster.client["n1"], timeout=60, stale=True) as kv:
        return [item.key.decode() for item in kv.scan()]
    return None


def restored(spare: LocalCluster, source: Path, *options: str) -> list[str] | None:
    with Client(spare.client["n1"], timeout=60) as kv:
        kv.delete_all()
    done(spare, "backup", "verify", str(source))
    done(spare, "backup", "restore", str(source), *options)
    return keys_of(spare)


def test_an_archive_and_an_interrupted_backup_begin_anew_in_another_history(tmp_path: Path) -> None:
    archive, backup = tmp_path / "archive", tmp_path / "backup"
    with served_cluster(tmp_path / "source", nodes=1, shards=1) as source:
        with stopped(source) as directory:
            shutil.copytree(directory, tmp_path / "snapshot")
        put(source, "undone")
        with running(source, "backup", "follow", str(archive)):
            before = recorded(source, archive)
        with patch.object(files, "write_manifest", side_effect=KeyboardInterrupt):
            assert (
                run_kvctl("backup", "create", str(backup), "--endpoints", source.client["n1"]).exit_code
                == 130
            )
        set_back(source, tmp_path / "snapshot")
        put(source, "a", "b")
        done(source, "backup", "create", str(backup))
        with running(source, "backup", "follow", str(archive)):
            recorded(source, archive)
        assert restored(source, archive) == restored(source, backup) == ["a", "b"]
        assert restored(source, archive, "--at", before) == ["undone"]


def test_a_mirror_refuses_another_history_also_once_its_revisions_have_caught_up(tmp_path: Path) -> None:
    with (
        served_cluster(tmp_path / "source", nodes=1, shards=1) as source,
        served_cluster(tmp_path / "standby", nodes=1, shards=1) as standby,
    ):
        mirror = ("mirror", "--to", standby.client["n1"])
        with stopped(source) as directory:
            shutil.copytree(directory, tmp_path / "snapshot")
        put(source, "undone")
        with running(source, *mirror):
            standby.wait_until(lambda: keys_of(standby) == ["undone"], 120, "the standby has no copy")
        set_back(source, tmp_path / "snapshot")
        put(source, "a", "b")
        refused = kvctl(source, *mirror)
        assert (refused.returncode, "set back" in refused.stderr, keys_of(standby)) == (7, True, ["undone"])
        with running(source, *mirror, "--recopy"):
            standby.wait_until(lambda: keys_of(standby) == ["a", "b"], 120, "the standby has no new copy")


def test_an_archive_of_the_last_release_restores_and_is_continued(tmp_path: Path, release: Path) -> None:
    archive, environment = tmp_path / "archive", {"PYTHONPATH": str(release)}
    follow = ("backup", "follow", str(archive))
    with served_cluster(tmp_path / "source", nodes=1, shards=2, environment=environment) as source:
        put(source, "a")
        with running(source, *follow, tree=release):
            recorded(source, archive)
            done(source, "lease", "grant", "1h", "--id", "w")
            done(source, "put", "b", "v", "--lease", "w")
            recorded(source, archive)
        shutil.copytree(archive, tmp_path / "untouched")
        with running(source, *follow):
            put(source, "c")
            before_upgrade = recorded(source, archive)
            with stopped(source):
                source.environment.clear()
            done(source, "cluster", "upgrade")
            done(source, "del", "a")
            after_upgrade = recorded(source, archive)
        [series] = layout.series_in(archive)
        assert [full.manifest().release for full in layout.fulls_in(series)] == [LAST_VERSION]
        with running(source, *follow, "--full-every", "1s", "--keep", "999"):
            source.wait_until(lambda: len(layout.fulls_in(series)) > 1, 120, "there is no new full backup")
            recorded(source, archive)
        assert restored(source, tmp_path / "untouched") == ["a", "b"]
        assert restored(source, archive, "--at", before_upgrade) == ["a", "b", "c"]
        assert restored(source, archive, "--at", after_upgrade) == restored(source, archive) == ["b", "c"]
