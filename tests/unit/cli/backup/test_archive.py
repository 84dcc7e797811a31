"""The directory of `backup follow`: crashes, copies, damage, and what is kept.

Each moment of an archive is a state that the cluster had, after kills, in a partial copy, and before
damage; `--prefix` overwrites no key that changed after its comparison.
"""

import errno
import json
import os
import random
import shutil
import subprocess
import sys
import threading
from datetime import UTC, datetime, timedelta
from functools import partial
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from kvstore.backup.archive import following, layout, replay, retention
from kvstore.backup.archive.catalog import Catalog
from kvstore.backup.archive.moments import text_of
from kvstore.backup.archive.retention import Retention
from kvstore.backup.errors import BackupError
from kvstore.backup.full import folder, restoring
from kvstore.backup.full.files import read_manifest
from kvstore.backup.full.sources import no_progress
from kvstore.backup_format.changes import Cut, Diverged, ShardPosition, StreamLost
from kvstore.cli.monitoring import doctor
from kvstore.files import OsFile, OsFiles
from tests.support import scripted_stream
from tests.support.kvctl import run_kvctl
from tests.support.scripted_stream import EPOCH_MS, Script, all_restored, restored


@pytest.fixture
def script(monkeypatch):
    return Script(monkeypatch)


@pytest.fixture
def followed(script, tmp_path):
    """Cuts 1 to 12. The second full backup replays from file 3 (cut 6), and restores from file 4 (cut 7)."""
    script.fulls_at = {5}
    script.follow(tmp_path / "a", until=12)
    [series] = layout.series_in(tmp_path / "a")
    assert [full.path.name for full in layout.fulls_in(series)][1] == "full-0000000003-0000000004"
    return series


def at(number):
    return EPOCH_MS + 1000 * number


def contents(directory):
    return {each.relative_to(directory): each.read_bytes() for each in directory.rglob("*") if each.is_file()}


def write(directory, files):
    for name, content in files.items():
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_bytes(content)


@pytest.mark.slow
def test_every_cut_restores_across_full_backups_and_restarts(script, followed):
    script.follow(followed.parent, until=15)
    assert all_restored(followed.parent) == list(range(1, 16))
    assert restored(followed.parent, at(7) + 999) == 7
    assert restored(followed.parent) == 15
    verified = run_kvctl("backup", "verify", str(followed.parent))
    assert verified.exit_code == 0
    assert f"intact; restores {text_of(at(1))} to {text_of(at(15))}" in verified.stderr
    shown = json.loads(run_kvctl("backup", "inspect", str(followed.parent), "-o", "json").stdout)
    assert shown["moments"] == [{"from": text_of(at(1)), "to": text_of(at(15))}]
    assert not any(each.stat().st_mode & 0o027 for each in followed.rglob("*"))


@pytest.mark.slow
def test_a_kill_after_any_system_call_loses_no_confirmed_cut_and_changes_no_finished_file(script, tmp_path):
    source, states = tmp_path / "source", []
    writing = {"pwrite", "rename", "replace", "unlink", "mkdir", "rmdir", "open", "truncate", "flush"}

    def on_call(frame, event, function):
        is_write = event == "c_return" and function.__name__ in writing
        if is_write and (not states or states[-1][0] != contents(source)):
            states.append((contents(source), script.now, script.confirmed))

    script.fulls_at = {3, 6}
    threading.setprofile(on_call)
    sys.setprofile(on_call)
    try:
        script.follow(source, until=9, keep=2)
    finally:
        sys.setprofile(None)
        threading.setprofile(None)
    assert len(states) > 60
    finished = {}
    for number, (files, now, confirmed) in enumerate(states):
        for name in (name for name in files if "open" not in name.parts):
            assert finished.setdefault(name, files[name]) == files[name]
        write(directory := tmp_path / str(number), files)
        before = all_restored(directory)
        script.now, script.oldest, script.fulls_at = now, confirmed, set()
        script.follow(directory, until=now + 3)
        after = all_restored(directory)
        assert set(after) >= {*before, confirmed or now + 1, now + 1, now + 3}, number
        [series] = layout.series_in(directory)
        cuts = []
        for file in layout.changes_in(series):
            with file.reader() as reader:
                cuts += [item.time_ms for item in reader.items() if isinstance(item, Cut)]
        assert cuts == sorted(set(cuts)), "no cut is repeated"


def test_a_torn_open_file_goes_on_from_its_last_whole_cut(script, followed):
    last = layout.changes_in(followed)[-1]
    content = last.path.read_bytes()
    last.path.unlink()
    last.open_path.write_bytes(content[:-60])
    assert restored(followed.parent) == 11
    script.follow(followed.parent, until=14)
    assert restored(followed.parent) == 14
    assert Catalog(followed.parent, no_progress).problems == []


@pytest.mark.slow
def test_any_subset_of_the_files_restores_only_true_states(followed, tmp_path):
    files, rng, counts = contents(followed.parent), random.Random(1), set()
    for number in range(20):
        kept = {name: content for name, content in files.items() if rng.random() < 0.9}
        write(copy := tmp_path / str(number), kept)
        counts.add(len(all_restored(copy)))
    assert len(counts) > 3


def test_a_copy_that_lacks_part_of_the_new_backup_uses_the_old_one(followed):
    (followed / "full-0000000003-0000000004/shard-0").unlink()
    warnings = []
    assert restored(followed.parent, warn=warnings.append) == 12
    assert "full-0000000003-0000000004/shard-0: missing" in warnings[0]


def test_a_damaged_backup_is_named_and_the_one_before_it_serves(followed):
    path = followed / "full-0000000003-0000000004/shard-0"
    path.write_bytes(path.read_bytes().replace(b"k4", b"k9"))
    warnings = []
    assert restored(followed.parent, warn=warnings.append) == 12
    assert "full-0000000003-0000000004/shard-0: damaged" in warnings[0]


@pytest.mark.parametrize(
    ("spoil", "last"),
    [
        (lambda content: content[:-60], 8),
        (lambda content: content.replace(b"k9", b"k0"), 8),
        (lambda content: b"", 6),
        (None, 6),
    ],
    ids=["cut", "flipped", "empty", "missing"],
)
def test_a_damaged_file_is_named_and_the_moments_before_it_restore(followed, spoil, last):
    path = followed / "changes-0000000004"
    path.unlink() if spoil is None else path.write_bytes(spoil(path.read_bytes()))
    warnings = []
    assert restored(followed.parent, warn=warnings.append) == last
    assert "changes-0000000004" in warnings[0]
    verified = run_kvctl("backup", "verify", str(followed.parent))
    assert verified.exit_code == 7
    assert "changes-0000000004" in verified.stderr
    assert f"still restores {text_of(at(1))} to {text_of(at(last))}" in verified.stderr


def test_a_file_of_a_diverged_copy_is_refused(script, followed, tmp_path):
    shutil.copytree(followed.parent, copy := tmp_path / "copy")
    script.follow(followed.parent, until=13)
    script.follow(followed.parent, until=15)
    script.now = 13
    script.follow(copy, until=14)
    shutil.copy(copy / followed.name / "changes-0000000006", followed)
    warnings = []
    assert restored(followed.parent, warn=warnings.append) == 14
    assert "changes-0000000007: it does not begin where the file before it ends" in warnings[0]


def test_an_archiver_that_finds_a_file_missing_takes_a_new_full_backup(script, followed):
    (followed / "changes-0000000004").unlink()
    script.follow(followed.parent, until=18)
    assert restored(followed.parent) == 18


def test_after_too_long_an_absence_it_says_so_and_begins_anew(script, followed, capsys):
    script.now = script.oldest = 40
    script.follow(followed.parent, until=42)
    assert "has compacted them. Starting a new full backup" in capsys.readouterr().err
    assert all_restored(followed.parent) == [*range(1, 13), 41, 42]
    with pytest.raises(
        BackupError, match=f"gap: the nearest moments are {text_of(at(12))} and {text_of(at(41))}"
    ):
        restored(followed.parent, at(30))


def test_old_backups_go_with_their_changes_but_not_with_foreign_files(script, followed):
    (followed / "notes").write_text("mine")
    script.fulls_at = {14}
    script.follow(followed.parent, until=18, keep=2)
    assert all_restored(followed.parent) == list(range(7, 19))
    assert layout.changes_in(followed)[0].number == 3
    script.now = script.oldest = 40
    script.follow(followed.parent, until=45, keep=1)
    assert all_restored(followed.parent) == list(range(41, 46))
    assert os.listdir(followed) == ["notes"]


def pruned(directory, keep):
    """Returns the cuts of the full backups that stay."""
    Retention(directory, keep, 3600, print).prune()
    fulls = (full for series in layout.series_in(directory) for full in layout.fulls_in(series))
    return [read_manifest(full.path).shards[0].revision for full in fulls]


def test_no_backup_is_pruned_for_a_young_or_incomplete_one(followed, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(retention, "GRACE_S", 3600)
        assert pruned(followed.parent, 1) == [0, 5]
    (followed / "full-0000000003-0000000004/shard-0").unlink()
    assert pruned(followed.parent, 1) == [0, 5]


@pytest.mark.parametrize("name", ["full-0000000003-0000000004/shard-0", "changes-0000000003"])
def test_a_backup_with_a_flipped_byte_displaces_none_and_is_replaced(script, followed, name):
    (followed / name).write_bytes((followed / name).read_bytes().replace(b"k3", b"k9"))
    assert pruned(followed.parent, 1) == [0, 5]
    script.follow(followed.parent, until=22, keep=1)
    assert pruned(followed.parent, 1) == [16]


def test_forced_backups_shorten_no_past_and_go_first_when_room_is_short(script, tmp_path, monkeypatch):
    now = datetime.now(UTC)
    for number, minutes in enumerate((200, 140, 80, 20, 19, 17, 9)):
        script.now = script.oldest = 100 * number
        script.created = (now - timedelta(minutes=minutes)).isoformat()
        script.follow(tmp_path, until=script.now + 2, keep=3)
    assert pruned(tmp_path, 3) == [100, 200, 300, 400, 500, 600]
    for fitting, kept in ((5, [100, 200, 300, 500, 600]), (4, [100, 200, 300, 600]), (0, [200, 300, 600])):
        monkeypatch.setattr(
            OsFiles, "free_bytes", lambda *_, n=fitting: (len(os.listdir(tmp_path)) <= n) << 40
        )
        assert pruned(tmp_path, 3) == kept
    assert all_restored(tmp_path) == [201, 202, 301, 302, 601, 602]


def test_a_running_restore_keeps_its_files_and_writes_none(followed):
    before = contents(followed.parent)
    for path in (followed.parent / name for name in before):
        path.chmod(0o400)
    with replay.opened(followed.parent, at(2), print):
        assert pruned(followed.parent, 1) == [0, 5]
        assert contents(followed.parent) == before
    assert pruned(followed.parent, 1) == [5]


@pytest.mark.slow
def test_a_killed_restore_does_not_keep_its_backup_from_pruning(followed):
    program = f"""
import pathlib
from kvstore.backup.archive import replay
with replay.opened(pathlib.Path({str(followed.parent)!r}), {at(2)}, print):
    input("open\\n")"""
    with subprocess.Popen(
        [sys.executable, "-c", program], stdin=subprocess.PIPE, stdout=subprocess.PIPE
    ) as restore:
        assert restore.stdout.readline() == b"open\n"
        assert pruned(followed.parent, 1) == [0, 5]
        restore.kill()
    assert pruned(followed.parent, 1) == [5]


def test_no_cut_counts_for_the_lag_without_a_full_backup(script, tmp_path, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(following, "write_directory", Mock(side_effect=OSError("too large")))
        script.follow(tmp_path, until=5)
    assert (script.confirmed, script.restorable) == (5, [])
    script.follow(tmp_path, until=10)
    assert script.restorable == all_restored(tmp_path) != []


def test_a_running_archiver_notices_that_a_file_was_deleted(script, followed):
    def delete_a_file(number):
        (followed / "changes-0000000004").unlink(missing_ok=True)
        return at(number)

    script.time_ms = delete_a_file
    script.follow(followed.parent, until=19)
    assert (script.restorable[-3:], restored(followed.parent)) == ([15, 18, 19], 19)


def test_a_series_whose_history_was_lost_is_not_resumed_after_a_restart(script, followed, monkeypatch):
    before = contents(followed)
    with monkeypatch.context() as patch:
        patch.setattr(script, "time_ms", Mock(side_effect=Diverged))
        patch.setattr(following.Archiver, "_new_series", Mock(side_effect=BackupError("killed")))
        with pytest.raises(BackupError, match="killed"):
            script.follow(followed.parent, until=20)
    script.follow(followed.parent, until=20)
    assert (contents(followed), len(layout.series_in(followed.parent))) == (before, 2)


def test_a_later_backup_of_a_lost_history_is_never_published(script, followed, monkeypatch):
    monkeypatch.setattr(following, "check_history", Mock(side_effect=Diverged))
    script.fulls_at = {14}
    script.follow(followed.parent, until=18)
    assert pruned(followed.parent, 9) == [0, 5, 15]


def test_verify_finds_a_splice_that_an_archiver_without_timelines_made(script, followed, monkeypatch):
    state_at = scripted_stream.state_at
    monkeypatch.setattr(scripted_stream, "state_at", lambda number: state_at(number) | {b"unseen": b"v"})
    script.fulls_at = {14}
    script.follow(followed.parent, until=18)
    verified = run_kvctl("backup", "verify", str(followed.parent), "-o", "json")
    assert (verified.exit_code, "mix two histories" in verified.stderr) == (7, True)
    assert "restore only the moments listed" in verified.stderr
    spans = [{"from": text_of(at(first)), "to": text_of(at(last))} for first, last in ((1, 6), (16, 18))]
    assert json.loads(verified.stdout)["moments"] == spans


@pytest.mark.parametrize("is_spliced", [False, True])
def test_an_archiver_that_drops_the_timelines_continues_an_archive(script, tmp_path, monkeypatch, is_spliced):
    end_of, state_at = following.writing.end_of, scripted_stream.state_at

    def without_timelines(series):
        file, cut = end_of(series)
        return file, replace(cut, position=cut.position.without_timelines())

    monkeypatch.setattr(scripted_stream, "ShardPosition", partial(ShardPosition, timeline=7))
    script.fulls_at = {2, 14}
    script.follow(tmp_path, until=9)
    monkeypatch.setattr(following.writing, "end_of", without_timelines)
    script.follow(tmp_path, until=12)
    assert all_restored(tmp_path) == [*range(1, 13)]
    if is_spliced:
        monkeypatch.setattr(scripted_stream, "state_at", lambda number: state_at(number) | {b"unseen": b"v"})
    script.follow(tmp_path, until=18)
    assert run_kvctl("backup", "verify", str(tmp_path)).exit_code == (7 if is_spliced else 0)


def test_a_clock_that_is_ahead_hides_no_dead_archiver_from_the_doctor(script, tmp_path, monkeypatch):
    monkeypatch.setattr(scripted_stream, "Cut", partial(Cut, skew_ms=60_000))
    script.follow(tmp_path, until=3)
    now = datetime.fromtimestamp(at(3) / 1000, UTC)
    found = [doctor._newest_backup(tmp_path, script.id, now, age_s).state for age_s in (50, 70)]
    assert found == [doctor.FAILED, doctor.OK]


def test_a_restore_warns_of_a_moment_that_a_wrong_clock_has_dated(script, tmp_path, monkeypatch):
    monkeypatch.setattr(scripted_stream, "Cut", lambda *fields: Cut(*fields, skew_ms=-20_000))
    script.follow(tmp_path, until=3)
    warnings = []
    restored(tmp_path, at(2), warnings.append)
    assert f"20 s behind the cluster's, by which this moment is {text_of(at(22))}" in warnings[0]


@pytest.mark.parametrize("missing", [{3}, {4, 5}], ids=["a file is lost", "the stream ended with the backup"])
def test_a_backup_that_restores_no_moment_displaces_none(followed, missing):
    for file in layout.changes_in(followed):
        if file.number in missing:
            file.path.unlink()
    before = all_restored(followed.parent)
    pruned(followed.parent, 1)
    assert all_restored(followed.parent) == before != []


def test_a_clock_that_steps_back_loses_nothing_and_the_first_time_counts(script, tmp_path, capsys):
    script.time_ms = lambda number: at(number if number < 8 else number - 4)
    script.follow(tmp_path, until=14)
    assert "clock stepped back" in capsys.readouterr().err
    warnings = []
    assert [restored(tmp_path, at(n), warnings.append) for n in (2, 5, 9)] == [2, 5, 13]
    assert len(warnings) == 1
    assert Catalog(tmp_path, no_progress).problems == []


def test_a_full_disk_is_named_and_the_next_run_goes_on(script, followed, monkeypatch):
    write_at = OsFile.write_at

    def fill_up(file, offset, content):
        write_at(file, offset, content if script.now < 14 else content[:5])
        if script.now >= 14:
            raise OSError(errno.ENOSPC, "No space left on device")

    with monkeypatch.context() as patch:
        patch.setattr(OsFile, "write_at", fill_up)
        with pytest.raises(BackupError, match="disk of .* is full"):
            script.follow(followed.parent, until=20)
    assert restored(followed.parent) == script.confirmed == 13
    script.follow(followed.parent, until=16)
    assert restored(followed.parent) == 16


def test_a_full_backup_without_room_waits_while_the_changes_go_on(script, followed, monkeypatch, capsys):
    monkeypatch.setattr(OsFiles, "free_bytes", lambda *_: 1000)
    script.fulls_at = {13}
    script.follow(followed.parent, until=16)
    assert "no new full backup for now: it needs" in capsys.readouterr().err
    assert (len(layout.fulls_in(followed)), restored(followed.parent)) == (2, 16)


def test_wrong_directories_are_refused_unchanged(script, followed, tmp_path):
    before, script.id = contents(tmp_path), "c2"
    with pytest.raises(BackupError, match="archive of another cluster: shop with the id c1"):
        script.follow(followed.parent, until=20, keep=1)
    with pytest.raises(BackupError, match="neither empty nor an archive"):
        script.follow(tmp_path, until=20)
    assert contents(tmp_path) == before
    with folder.locked(followed.parent):
        assert "another kvctl is writing" in run_kvctl("backup", "follow", str(followed.parent)).stderr


def test_a_cluster_that_replaces_the_followed_one_is_not_written_into_its_archive(script, followed, capsys):
    def replace_the_cluster(number):
        script.id = "c2"
        raise StreamLost("this is another cluster")

    script.time_ms = replace_the_cluster
    with pytest.raises(BackupError, match="archive of another cluster"):
        script.follow(followed.parent, until=20, keep=1)
    assert layout.series_in(followed.parent) == [followed]
    assert "Starting a new full backup" not in capsys.readouterr().err


def test_a_silent_cluster_has_its_last_file_finished(script, followed, monkeypatch, capsys):
    stream, found = following.ChangeStream, []

    def falling_silent(*arguments, **options):
        found.append(list(followed.glob("open/*")))
        made = stream(*arguments, **options)
        made.falls_silent = len(found) == 1
        return made

    monkeypatch.setattr(following, "ChangeStream", falling_silent)
    monkeypatch.setattr(following, "GAP_MS_MAX", 10)
    script.follow(followed.parent, until=14)
    assert found[1] == []
    assert "no answer from the cluster" in capsys.readouterr().err
    assert all_restored(followed.parent) == list(range(1, 15))


@pytest.mark.parametrize(
    ("time", "code", "words"),
    [
        ("2023-11-14 22:13:25", 2, "has no time zone"),
        ("yesterday", 2, "expected a time like"),
        ("2023-11-14T22:13:20Z", 7, "before the first moment that can be restored, 2023-11-14T22:13:21.000Z"),
        ("10m ago", 7, "after the last moment that can be restored, 2023-11-14T22:13:32.000Z"),
    ],
)
def test_a_time_that_cannot_be_restored_is_refused(followed, time, code, words):
    refused = run_kvctl("backup", "restore", str(followed.parent), "--at", time)
    assert (refused.exit_code, words in refused.stderr) == (code, True), refused.stderr


@pytest.mark.slow
def test_a_moment_is_restored_into_an_empty_cluster_and_named(run, cluster, followed):
    for _ in range(2):
        done = run("backup", "restore", str(followed.parent), "--at", "2023-11-14T23:13:28.5+01:00")
        assert done.exit_code == 0, done.stderr
        assert "taking the moment 2023-11-14T22:13:28.000Z" in done.stderr
        assert "the restore is complete" in done.stderr
    assert list(cluster.keys) == [b"k6", b"k7", b"k8", b"n"]
    assert "restores no moment of this cluster" in run("doctor", "--backups", str(followed.parent)).stdout


def test_an_interrupted_restore_names_the_moment_that_resumes_it(run, script, followed, monkeypatch):
    restore = ("backup", "restore", str(followed.parent))
    with monkeypatch.context() as patch:
        patch.setattr(restoring.Restorer, "_fill", Mock(side_effect=BackupError("interrupted")))
        assert "interrupted" in run(*restore).stderr
    script.follow(followed.parent, until=14)
    refused = run(*restore)
    assert (refused.exit_code, f"to resume it, give --at {text_of(at(12))}" in refused.stderr) == (2, True)
    assert run(*restore, "--at", text_of(at(12))).exit_code == 0


def test_a_part_of_an_archive_points_to_the_archive(followed):
    full = layout.fulls_in(followed)[0].path
    for arguments in (("verify", followed), ("restore", followed), ("restore", full, "--at", "now")):
        assert f"name the archive: {followed.parent}\n" in run_kvctl("backup", *map(str, arguments)).stderr
