"""backup create, verify, inspect."""

import json
import re
from hashlib import sha256
from pathlib import Path
from random import Random
from types import SimpleNamespace
from typing import Any

import msgpack
import pytest

from kvstore.backup.full import copying
from kvstore.backup.full import files as backup_files
from kvstore.cli import exit_codes
from tests.support.live_cluster import Answer, LiveCluster, Seen, problem
from tests.support.shares import few
from tests.unit.cli.backup.restoring import as_if_resumed, restore
from tests.unit.cli.conftest import Run


def restore_steps(cluster: LiveCluster) -> list[dict[str, Any]]:
    return [msgpack.unpackb(seen.body) for seen in cluster.requests("POST", "/v1/restore")]


def rows_of(directory: Path) -> list[Any]:
    whole = backup_files.read_manifest(directory)
    return [
        row
        for part in whole.shards
        for rows in backup_files.rows_of(directory, part, lambda rows, size: None)
        for row in rows
    ]


def test_a_backup_holds_everything(run: Run, filled: LiveCluster, tmp_path: Path) -> None:
    made = run("backup", "create", str(tmp_path / "b"), "-o", "json")
    assert made.exit_code == 0, made.stderr
    summary = json.loads(made.stdout)
    assert (summary["keys"], summary["leases"], summary["cluster"]) == (41, 1, "sim")
    assert json.loads(run("backup", "inspect", str(tmp_path / "b"), "-o", "json").stdout) == summary
    assert run("backup", "verify", str(tmp_path / "b")).exit_code == 0
    rows = {key: rest for key, *rest, _, _, _ in rows_of(tmp_path / "b")}
    assert rows.pop(b"leased") == [b"here", "a/b", b"w7", None]
    assert rows == {b"k%02d" % number: [b"v", None, None, None] for number in range(40)}


@pytest.mark.slow
def test_an_interrupted_backup_goes_on_where_it_stood(run: Run, filled: LiveCluster, tmp_path: Path) -> None:
    filled.fill({b"more%d" % number: b"v" for number in range(2400)})

    def die_on_the_way(seen: Seen) -> Answer | None:
        is_second_page = seen.target.startswith("/v1/backup/2?") and "after=" in seen.target
        return problem(403, "denied") if is_second_page else None

    filled.before = die_on_the_way
    directory = tmp_path / "b"
    assert run("backup", "create", str(directory)).exit_code == 5
    unfinished = run("backup", "verify", str(directory))
    assert unfinished.exit_code == 7
    assert "not finished" in unfinished.stderr
    torn = max(directory.glob("shard-*"), key=lambda path: path.name)
    torn.write_bytes(torn.read_bytes() + b"\x00\x00\x00\x09torn")
    filled.before = None
    *read, _refused = [seen.target for seen in filled.requests("GET", "/v1/backup/")]
    asked = len(read) + 1
    done = run("backup", "create", str(directory), "-o", "json")
    assert json.loads(done.stdout)["keys"] == 2441
    assert len(rows_of(directory)) == 2441
    assert len(filled.requests("POST", "/v1/backup")) == 1, "the revisions stay those of the beginning"
    read_now = {seen.target for seen in filled.requests("GET", "/v1/backup/")[asked:]}
    assert read_now & set(read) <= {"/v1/backup/meta"}, "what is there is not read again"


@pytest.mark.slow
def test_a_backup_whose_beginning_is_compacted_begins_anew(
    run: Run, filled: LiveCluster, tmp_path: Path
) -> None:
    filled.before = lambda seen: problem(403, "denied") if "/v1/backup/2" in seen.target else None
    directory = str(tmp_path / "b")
    assert run("backup", "create", directory).exit_code == 5
    filled.before = None
    for _ in range(3):
        filled.fill({b"k%02d" % number: b"w" for number in range(40)})
        filled.advance(3600)
        run("lease", "grant", "90s", "--id", "w7")
    run("put", "leased", "here", "--lease", "w7")
    done = run("backup", "create", directory, "-o", "json")
    assert done.exit_code == 0, done.stderr
    assert "starting over" in done.stderr
    assert json.loads(done.stdout)["keys"] == 41


def test_damage_is_named_and_exits_7(run: Run, filled: LiveCluster, tmp_path: Path) -> None:
    directory = tmp_path / "b"
    run("backup", "create", str(directory))
    whole = {path: path.read_bytes() for path in directory.iterdir()}
    assert len(whole) == 7
    for path, content in whole.items():
        for damaged in (
            content[:-1],
            content[:9] + bytes((content[9] ^ 4,)) + content[10:] if content[9:] else b"",
        ):
            path.write_bytes(damaged)
            found = run("backup", "verify", str(directory))
            assert found.exit_code == 7
            assert path.name in found.stderr
        path.write_bytes(content)
    first, second = directory / "shard-0", directory / "shard-1"
    first.write_bytes(whole[second])
    assert "shard-0: intact, but not the file" in run("backup", "verify", str(directory)).stderr
    first.unlink()
    assert "shard-0: missing" in run("backup", "verify", str(directory)).stderr


@pytest.mark.slow
def test_no_directory_is_written_over(run: Run, filled: LiveCluster, tmp_path: Path) -> None:
    (tmp_path / "mine").write_text("x")
    refused = run("backup", "create", str(tmp_path))
    assert (refused.exit_code, [path.name for path in tmp_path.iterdir()]) == (2, ["mine"])
    run("backup", "create", str(tmp_path / "b"))
    assert run("backup", "create", str(tmp_path / "b")).exit_code == 2


def test_a_directory_without_a_backup_is_named(run: Run, tmp_path: Path) -> None:
    for command in ("verify", "inspect"):
        found = run("backup", command, str(tmp_path))
        assert found.exit_code == 7
        assert "holds no backup" in found.stderr


@pytest.mark.slow
def test_a_backup_is_restored_step_by_step(
    run: Run, filled: LiveCluster, new: LiveCluster, tmp_path: Path
) -> None:
    run("role", "set", "shop", "read shop/")
    run("backup", "create", str(tmp_path))
    done = restore(run, new, tmp_path, "-o", "json")
    assert done.exit_code == 0, done.stderr
    assert json.loads(done.stdout)["keys"] == 41
    kept = {key: (each.value, each.content_type) for key, each in filled.keys.items()}
    assert {key: (each.value, each.content_type) for key, each in new.keys.items()} == kept
    (_status, *steps), shards = restore_steps(new), backup_files.read_manifest(tmp_path).shards
    names = [step["step"] for step in steps]
    assert names[:2] == ["begin", "leases"]
    assert names[-2:] == ["leases", "end"], "leases begin when the store opens"
    assert steps[0]["revision"] > max(shard.revision for shard in shards)
    assert steps[0]["clock_ms"] > max(shard.clock_ms for shard in shards)
    assert steps[1]["rows"] == [[b"w7", 90_000]]
    assert [key for key, _ in steps[-1]["rows"]] == [b"access"]
    assert new.ask("GET", "/v1/roles")["roles"] == filled.ask("GET", "/v1/roles")["roles"]
    again = restore(run, new, tmp_path)
    assert again.exit_code == 0
    assert "nothing was changed" in again.stderr
    assert len({step["id"] for step in restore_steps(new) if step["step"] == "begin"}) == 1, (
        "it is known again"
    )


def test_a_failed_restore_leaves_the_store_closed(
    run: Run, filled: LiveCluster, new: LiveCluster, tmp_path: Path
) -> None:
    run("backup", "create", str(tmp_path))
    new.before = lambda seen: problem(507, "disk-full") if b"k17" in seen.body else None
    assert restore(run, new, tmp_path).exit_code == 1
    assert "end" not in [step["step"] for step in restore_steps(new)]


def test_a_damaged_backup_is_not_restored(run: Run, filled: LiveCluster, tmp_path: Path) -> None:
    directory = tmp_path / "b"
    run("backup", "create", str(directory))
    last = directory / "shard-3"
    last.write_bytes(last.read_bytes()[:-1])
    refused = run("backup", "restore", str(directory))
    assert refused.exit_code == 7
    assert "shard-3" in refused.stderr
    assert restore_steps(filled) == []


@pytest.mark.slow
def test_a_restore_can_be_given_up(run: Run, filled: LiveCluster, new: LiveCluster, tmp_path: Path) -> None:
    run("backup", "create", str(tmp_path))
    new.before = lambda seen: problem(507, "disk-full") if b"k17" in seen.body else None
    restore(run, new, tmp_path)
    new.seen.clear()
    assert run("backup", "restore", "--abort", "--open", "--endpoints", new.endpoints[0]).exit_code == 0
    assert [step["step"] for step in restore_steps(new)] == ["abort"]
    assert not new.keys
    assert run("backup", "restore", "--abort").exit_code == 1, "no restore is under way"
    assert run("backup", "restore").exit_code == 2
    assert run("backup", "restore", str(tmp_path), "--abort").exit_code == 2


@pytest.mark.slow
def test_shards_are_kept_alive_until_they_are_read(
    run: Run, filled: LiveCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(copying, "KEEPALIVE_S", 0.0)
    paths: list[str] = []
    filled.before = lambda seen: paths.append(seen.target.partition("?")[0])
    assert run("backup", "create", str(tmp_path / "b")).exit_code == 0
    first, second = paths.index("/v1/backup/0"), paths.index("/v1/backup/1")
    assert {"/v1/backup/0/keepalive", "/v1/backup/1/keepalive"} <= set(paths[first:second])
    assert "/v1/backup/0/keepalive" not in paths[second:]


def test_the_owners_of_leases_are_restored(
    run: Run, cluster: LiveCluster, new: LiveCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    as_if_resumed(monkeypatch)
    leases = [{"lease": "a", "ttl_ms": 5000, "owner": "ann"}, {"lease": "b", "ttl_ms": 1000}]
    page = Answer(200, {"leases": leases, "next": None})
    cluster.before = lambda seen: page if seen.target == "/v1/leases" else None
    assert run("backup", "create", str(tmp_path)).exit_code == 0
    assert restore(run, new, tmp_path).exit_code == 0
    assert restore_steps(new)[2]["rows"] == [[b"a", 5000, b"ann"], [b"b", 1000]]


@pytest.mark.slow
def test_a_restore_keeps_its_rate(
    run: Run, cluster: LiveCluster, new: LiveCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster.fill({b"large": Random(1).randbytes(500_000)})
    run("backup", "create", str(tmp_path))
    slept: list[float] = []
    monkeypatch.setattr("kvstore.backup.full.restoring.time", SimpleNamespace(sleep=slept.append))
    assert restore(run, new, tmp_path, "--rate", "0.1").exit_code == 0
    assert sum(slept) == pytest.approx(5.0, rel=0.01)


@pytest.mark.slow
def test_an_overloaded_store_is_named_with_what_to_do(run: Run, cluster: LiveCluster, tmp_path: Path) -> None:
    cluster.before = lambda seen: problem(504, "outcome-unknown") if "/v1/backup" in seen.target else None
    failed = run("backup", "create", str(tmp_path / "b"), "--timeout", "2s")
    assert failed.exit_code == 6
    assert "overloaded" in failed.stderr
    assert "the same command again to resume" in failed.stderr


@pytest.mark.slow
@pytest.mark.parametrize("change", [("del", "k07"), ("put", "k07", "other"), ("put", "new", "v")])
def test_a_second_restore_into_a_changed_store_fails(
    run: Run, filled: LiveCluster, new: LiveCluster, tmp_path: Path, change: tuple[str, ...]
) -> None:
    run("backup", "create", str(tmp_path))
    restore(run, new, tmp_path)
    run(*change, "--endpoints", new.endpoints[0])
    refused = restore(run, new, tmp_path)
    assert refused.exit_code == 2
    assert "has changed since: nothing was restored" in refused.stderr


@pytest.fixture
def with_shop(run: Run, tmp_path: Path) -> Path:
    run("role", "set", "shop", "read shop/")
    run("backup", "create", str(tmp_path))
    return tmp_path


@pytest.mark.slow
@pytest.mark.usefixtures("filled")
def test_a_second_restore_fails_if_a_role_is_gone(run: Run, new: LiveCluster, with_shop: Path) -> None:
    assert restore(run, new, with_shop).exit_code == 0
    run("role", "rm", "shop", "--endpoints", new.endpoints[0])
    assert restore(run, new, with_shop).exit_code == 2


def test_a_restore_names_the_roles_that_the_cluster_keeps(
    run: Run, new: LiveCluster, with_shop: Path
) -> None:
    for role in (("shop", "read shop/"), ("monitoring", "metrics")):
        run("role", "set", *role, "--endpoints", new.endpoints[0])
    done = restore(run, new, with_shop)
    assert (done.exit_code, done.stderr) == (0, "kvctl: this cluster also keeps its own role monitoring\n")


def test_a_role_with_other_grants_is_renamed_by_a_restore(
    run: Run, new: LiveCluster, with_shop: Path
) -> None:
    run("role", "set", "shop", "admin", "--endpoints", new.endpoints[0])
    done = restore(run, new, with_shop)
    assert (done.exit_code, done.stderr) == (0, "kvctl: this cluster also keeps its own role shop.own\n")
    assert new.ask("GET", "/v1/roles/shop")["grants"] == ["read shop/"]


@pytest.mark.parametrize(
    "place", few(["s3://bucket/monday", "file:///b", "ann@vault:b", "vault:/b", "~/b", ""], 2)
)
def test_a_destination_that_is_not_a_local_path_is_refused(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, place: str
) -> None:
    monkeypatch.chdir(tmp_path)
    for words in (("backup", "create"), ("cert", "ca", "--dir")):
        refused = run(*words, place)
        assert (refused.exit_code, list(tmp_path.iterdir())) == (2, [])
        assert "expected a local directory" in refused.stderr


def test_a_backup_in_a_directory_with_an_odd_name_can_be_read(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    assert run("backup", "create", "2026-01-01T10:00").exit_code == 0
    assert run("backup", "verify", "s3://bucket/monday").exit_code == 2
    assert run("backup", "create", "./s3://bucket/monday").exit_code == 0
    assert run("backup", "verify", "s3://bucket/monday").exit_code == 0


@pytest.mark.slow
@pytest.mark.parametrize(
    ("pattern", "odd"),
    [
        (rb'"release"', b'"deep": ' + b"[" * 100_000 + b"]" * 100_000 + b', "release"'),
        (rb'"sim"', b'"\xff"'),
        (rb'"created": "[^"]*"', b'"created": "monday"'),
        (rb"\+00:00", b""),
        (rb'"shard-0"', b'"../shard-0"'),
        (rb'(?s)"shards": \[.*\]', b'"shards": []'),
    ],
    ids=["deep", "no text", "no time", "no zone", "outside", "no shards"],
)
def test_an_invalid_manifest_is_reported_with_exit_code_7(
    run: Run, tmp_path: Path, pattern: bytes, odd: bytes
) -> None:
    run("backup", "create", str(tmp_path))
    path = tmp_path / "manifest.json"
    text = re.sub(pattern, lambda _: odd, path.read_bytes().rsplit(b"\n", 2)[0])
    path.write_bytes(text + b"\n" + sha256(text).hexdigest().encode() + b"\n")
    for command in ("inspect", "verify", "restore"):
        refused = run("backup", command, str(tmp_path))
        assert refused.exit_code == 7
        assert "manifest.json: " in refused.stderr


@pytest.mark.parametrize("is_founded_in_time", [True, False])
def test_a_backup_waits_for_the_clusters_id(
    run: Run, filled: LiveCluster, tmp_path: Path, is_founded_in_time: bool
) -> None:
    status = filled.ask("GET", "/v1/cluster")

    def without_id(seen: Seen) -> Answer | None:
        is_founded = is_founded_in_time and len(filled.requests("GET", "/v1/cluster")) > 2
        return None if is_founded or seen.target != "/v1/cluster" else Answer(200, status | {"id": None})

    filled.before = without_id
    made = run("backup", "create", str(tmp_path), "--timeout", "30s" if is_founded_in_time else "200ms")
    if is_founded_in_time:
        assert made.exit_code == 0, made.stderr
        assert backup_files.read_manifest(tmp_path).cluster_id == status["id"]
    else:
        assert (made.exit_code, list(tmp_path.iterdir())) == (exit_codes.UNAVAILABLE, [])
