"""A restored cluster has what its source had at the cut, whatever changed while the backup was copied."""

from collections.abc import Callable

import pytest

from kvstore.backup.full import copying
from kvstore.store.leases.ops import PLACEHOLDER_MS
from tests.support.live_cluster import LiveCluster
from tests.unit.cli.backup.restoring import as_if_resumed, restore


def after_the_cut(monkeypatch: pytest.MonkeyPatch, change: Callable[[], None]) -> None:
    copy = copying.Copier.copy
    monkeypatch.setattr(copying.Copier, "copy", lambda *given: change() or copy(*given))


def move_the_key(cluster: LiveCluster) -> None:
    cluster.ask("POST", "/v1/leases", {"id": "later", "ttl": "1h"})
    cluster.ask("PUT", "/v1/kv/leased?lease=later", "moved")
    cluster.ask("DELETE", "/v1/leases/w7")
    cluster.ask("PUT", "/v1/quotas/later", {"prefix": "later/", "max_keys": 1})


def test_leases_and_records_are_those_of_the_cut(run, filled, new, tmp_path, monkeypatch) -> None:
    after_the_cut(monkeypatch, lambda: move_the_key(filled))
    run("backup", "create", str(tmp_path))
    assert restore(run, new, tmp_path).exit_code == 0
    assert new.keys[b"leased"].value == b"here"
    assert [(each["lease"], each["ttl_ms"]) for each in new.ask("GET", "/v1/leases")["leases"]] == [
        ("w7", 90_000)
    ]
    assert new.ask("GET", "/v1/quotas")["quotas"] == []


def test_a_key_whose_lease_a_resumed_backup_lacks_lives_for_a_while(
    run, filled, new, tmp_path, monkeypatch
) -> None:
    as_if_resumed(monkeypatch)
    after_the_cut(monkeypatch, lambda: move_the_key(filled))
    run("backup", "create", str(tmp_path))
    assert "lacks 1 lease(s) of its keys, such as w7" in restore(run, new, tmp_path).stderr
    assert "still matches" in restore(run, new, tmp_path).stderr
    new.advance(5)
    assert new.keys[b"leased"].lease == "w7"
    new.ask("PUT", "/v1/leases/w7/keepalive")
    new.advance(PLACEHOLDER_MS / 1000 - 3)
    assert b"leased" not in new.keys


def test_versions_and_create_revisions_survive(run, filled, new, tmp_path) -> None:
    def numbers(cluster: LiveCluster) -> dict[bytes, tuple]:
        return {key: (item.create_revision, item.version, item.lease) for key, item in cluster.keys.items()}

    filled.fill({b"k01": b"again"})
    run("put", "leased", "again", "--lease", "w7")
    run("backup", "create", str(tmp_path))
    assert restore(run, new, tmp_path).exit_code == 0
    assert numbers(new) == numbers(filled)
    new.fill({b"k01": b"third"})
    assert new.keys[b"k01"].version == 3
