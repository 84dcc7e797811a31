"""`backup create --keep`."""

import errno
import json
from pathlib import Path

import pytest
from msgspec.structs import replace

from kvstore.backup.full import files, folder, sources
from kvstore.backup_format.manifest import MANIFEST, encode
from kvstore.files import OsFiles
from tests.support.live_cluster import LiveCluster, problem
from tests.unit.cli.conftest import Run


def create(run: Run, where: Path, keep: int, *more: str) -> Path:
    made = run("backup", "create", str(where), "--keep", str(keep), "-o", "json", *more)
    assert made.exit_code == 0, made.stderr
    return Path(json.loads(made.stdout)["directory"])


def dated(run: Run, where: Path, year: int, **changes: object) -> Path:
    directory = where / f"{year}-01-01T000000Z"
    assert run("backup", "create", str(directory)).exit_code == 0
    (directory / MANIFEST).write_bytes(encode(replace(files.read_manifest(directory), **changes)))
    return directory


def backups(where: Path) -> set[Path]:
    return {each for each in where.iterdir() if each.is_dir()}


def test_keep_deletes_all_but_the_newest_backups(run: Run, filled: LiveCluster, tmp_path: Path) -> None:
    _, second = dated(run, tmp_path, 2001), dated(run, tmp_path, 2002)
    made = create(run, tmp_path, 2)
    assert backups(tmp_path) == {second, made}
    assert run("backup", "verify", str(made)).exit_code == 0


def test_the_new_backup_stays_although_the_clock_has_gone_back(run: Run, tmp_path: Path) -> None:
    dated(run, tmp_path, 2999)
    assert {create(run, tmp_path, 1)} == backups(tmp_path)


@pytest.mark.slow
def test_only_its_own_backups_and_files_are_deleted(run: Run, tmp_path: Path) -> None:
    run("backup", "create", str(tmp_path / "before-the-upgrade"))
    foreign, noted = dated(run, tmp_path, 2001, cluster_id="another"), dated(run, tmp_path, 2002)
    (noted / "notes.txt").write_text("mine")
    made = create(run, tmp_path, 1)
    assert backups(tmp_path) == {tmp_path / "before-the-upgrade", foreign, noted, made}
    assert [each.name for each in noted.iterdir()] == ["notes.txt"]
    assert run("backup", "verify", str(foreign)).exit_code == 0


@pytest.mark.slow
def test_partial_and_damaged_backups_displace_no_complete_one(run: Run, tmp_path: Path) -> None:
    dated(run, tmp_path, 2000, missing=[9])
    whole, damaged = dated(run, tmp_path, 2001), dated(run, tmp_path, 2002)
    (damaged / "shard-0").unlink()
    partial = [dated(run, tmp_path, year, missing=[9]) for year in (2003, 2004)]
    assert {whole, *partial, create(run, tmp_path, 2)} == backups(tmp_path)


@pytest.mark.slow
def test_a_failed_run_deletes_no_backup_and_leaves_no_files(
    run: Run, filled: LiveCluster, tmp_path: Path
) -> None:
    old = dated(run, tmp_path, 2001)
    filled.before = lambda seen: problem(403, "denied") if "/v1/backup/2" in seen.target else None
    assert run("backup", "create", str(tmp_path), "--keep", "1").exit_code == 5
    assert backups(tmp_path) == {old}


def test_keep_refuses_a_backup_stdout_and_a_locked_folder(run: Run, tmp_path: Path) -> None:
    assert run("backup", "create", str(dated(run, tmp_path, 2001)), "--keep", "1").exit_code == 2
    assert run("backup", "create", "-", "--keep", "1").exit_code == 2
    with folder.new_directory(tmp_path, print):
        assert "another kvctl" in run("backup", "create", str(tmp_path), "--keep", "1").stderr


def test_the_folder_is_not_taken_for_a_backup(run: Run, tmp_path: Path) -> None:
    made = create(run, tmp_path, 2)
    assert str(made) in run("backup", "restore", str(tmp_path)).stderr
    assert "does not exist" in run("backup", "verify", str(tmp_path / "typo")).stderr


def test_a_full_disk_is_named(run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def add(*arguments: object) -> int:
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(files.PartFile, "add", add)
    assert f"{tmp_path}: No space" in run("backup", "create", str(tmp_path), "--keep", "1").stderr


def test_the_new_directory_is_synced_into_the_folder_before_an_old_one_goes(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    old, synced = dated(run, tmp_path, 2001), []
    monkeypatch.setattr(OsFiles, "sync_dir", lambda _, path: synced.append((path, (old / MANIFEST).exists())))
    create(run, tmp_path, 1)
    assert (str(tmp_path), True) in synced


def test_a_backup_that_reads_back_damaged_is_not_kept(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    old = dated(run, tmp_path, 2001)
    monkeypatch.setattr(files, "damage", lambda *arguments: ["shard-0: damaged"])
    assert run("backup", "create", str(tmp_path), "--keep", "1").exit_code == 7
    assert backups(tmp_path) == {old}


def test_a_backup_stays_while_it_is_read(run: Run, tmp_path: Path) -> None:
    old = dated(run, tmp_path, 2001)
    with sources.opened(old):
        assert {old, create(run, tmp_path, 1)} == backups(tmp_path)
    assert {create(run, tmp_path, 1)} == backups(tmp_path)


def test_a_backup_is_kept_if_the_next_one_is_damaged(run: Run, tmp_path: Path) -> None:
    old, rotten = dated(run, tmp_path, 2001), dated(run, tmp_path, 2002)
    (rotten / "shard-0").write_bytes((rotten / "shard-0").read_bytes()[::-1])
    assert {old, rotten, create(run, tmp_path, 2)} == backups(tmp_path)
