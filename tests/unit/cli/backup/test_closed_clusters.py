"""Backups of clusters with authentication, and restores into them."""

import msgspec
import pytest

from kvstore.backup.full import copying
from kvstore.backup.full.copying import Copier
from tests.support.kvctl import run_kvctl
from tests.support.live_cluster import LiveCluster


@pytest.fixture
def kvctl(monkeypatch):
    def kvctl(cluster, token, *arguments, code=0):
        monkeypatch.setenv("KVCTL_TOKEN", token)
        done = run_kvctl("--endpoints", cluster.endpoints[0], *map(str, arguments))
        assert done.exit_code == code, done.stderr
        return done

    return kvctl


def add_user(kvctl, cluster, name, *grants):
    kvctl(cluster, "", "role", "set", name, *grants)
    return kvctl(cluster, "", "user", "add", name, "--role", name).stdout.strip()


def close(kvctl, cluster):
    return kvctl(cluster, "", "auth", "enable").stdout.strip()


def test_an_archivers_backup_is_restored_where_the_users_collide(kvctl, tmp_path):
    with LiveCluster(seed=1) as old, LiveCluster(seed=2) as new:
        old.fill({b"a": b"1", b"b": b"2"})
        archiver, old_web = add_user(kvctl, old, "archiver", "backup"), add_user(kvctl, old, "web", "read a")
        new_web = add_user(kvctl, new, "web", "read b")
        old_admin, new_admin = close(kvctl, old), close(kvctl, new)
        kvctl(old, archiver, "backup", "create", tmp_path / "made")
        for refused in (("put", "a", "2"), ("user", "ls"), ("backup", "restore", "--abort")):
            kvctl(old, archiver, *refused, code=5)
        assert not [
            each for each in (tmp_path / "made", *tmp_path.glob("made/*")) if each.stat().st_mode & 0o077
        ]

        assert "web (read a)" in kvctl(new, new_admin, "backup", "restore", tmp_path / "made", code=7).stderr
        kvctl(new, new_web, "get", "b", code=3)
        kvctl(new, new_admin, "role", "set", "web", "read a")
        said = kvctl(new, new_admin, "backup", "restore", tmp_path / "made").stderr
        assert "with the tokens of this cluster and of the source" in said
        for admin, web in (old_admin, old_web), (new_admin, new_web):
            kvctl(new, admin, "get", "b")
            kvctl(new, web, "get", "a")
            kvctl(new, web, "get", "b", code=5)
        assert "nothing was changed" in kvctl(new, new_admin, "backup", "restore", tmp_path / "made").stderr


def test_a_mirror_refuses_users_that_collide_before_it_copies(kvctl, monkeypatch):
    monkeypatch.setattr(Copier, "begin", lambda self: pytest.fail("the copy has begun"))
    with LiveCluster(seed=1) as old, LiveCluster(seed=2) as new:
        add_user(kvctl, old, "web", "read a")
        add_user(kvctl, new, "web", "read b")
        said = kvctl(old, "", "mirror", "--to", new.endpoints[0], code=7).stderr
        assert "web (read a). In the target, " in said


@pytest.mark.parametrize("has_users", [True, False])
def test_a_backup_without_the_meta_shard_does_not_restore_an_open_store(
    kvctl, tmp_path, monkeypatch, has_users
):
    begin = Copier.begin
    monkeypatch.setattr(Copier, "begin", lambda self: msgspec.structs.replace(begin(self), missing=["meta"]))
    if not has_users:  # as release 0.9 made it
        monkeypatch.setattr(copying, "copied_records", lambda driver: iter(()))
    with LiveCluster(seed=1) as old, LiveCluster(seed=2) as new:
        old.fill({b"a": b"1"})
        admin = close(kvctl, old)
        kvctl(old, admin, "backup", "create", tmp_path, "--partial")
        if not has_users:
            assert (
                "lacks the users" in kvctl(new, "", "backup", "restore", tmp_path, "--partial", code=2).stderr
            )
            admin = close(kvctl, new)
        kvctl(new, admin, "backup", "restore", tmp_path, "--partial")
        kvctl(new, "", "get", "a", code=5)
        assert kvctl(new, admin, "get", "a").stdout.strip() == "1"
