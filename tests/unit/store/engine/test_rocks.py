"""Specifics of the RocksDB engine: no write-ahead log, little output, and translated errors."""

import errno
import os
import resource
import shutil
import threading
from collections.abc import Iterator
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from unittest.mock import patch

import pytest

from kvstore.errors import Corrupt, DiskFailed, DiskFull, Fatal
from kvstore.files import OsFiles
from kvstore.node.scrub.reading import checksums, is_damage
from kvstore.store.engine import rocks
from kvstore.store.engine.rocks import RocksEngines, _translated
from tests.support.other_user import as_other_user, open_place
from tests.support.processes import until
from tests.support.shares import few


@pytest.fixture
def engines() -> RocksEngines:
    return RocksEngines(OsFiles(), 1 << 20, 1 << 20)


def test_writes_leave_no_byte_in_a_log(engines: RocksEngines, tmp_path: Path) -> None:
    engine = engines.open(str(tmp_path / "t"))
    engine.write({b"a": b"x" * 1000})
    assert sum(path.stat().st_size for path in (tmp_path / "t").glob("*.log")) == 0
    engine.close()


def test_a_reopened_tablet_has_the_shared_cache_and_writes_bloom_filters(engines, tmp_path):
    engines.open(str(tmp_path)).close()
    engine = engines.open(str(tmp_path))
    engine.write({b"a": b"1"})
    engine.flush()
    assert engine._property("rocksdb.block-cache-capacity") == 1 << 20
    assert "entries for filter=1;" in engine._database.property_value("rocksdb.aggregated-table-properties")
    engine.close()


@pytest.mark.slow
@pytest.mark.parametrize(("budget_bytes", "shard_count"), [(8 << 20, 64), (1 << 20, 32), (1, 32)])
def test_a_few_writes_to_a_tablet_of_every_shard_flush_nothing(tmp_path, budget_bytes, shard_count):
    """If filters and arena blocks of nearly empty buffers take the whole budget, every write flushes."""
    engines = RocksEngines(OsFiles(), 1 << 20, budget_bytes, shard_count)
    tablets = [engines.open(str(tmp_path / str(number))) for number in range(shard_count + 1)]
    for key in range(10):
        for tablet in tablets:
            tablet.write({b"%d" % key: bytes(100)})
    assert not engines.are_buffers_filling()
    assert not list(tmp_path.glob("*/*.sst"))
    for tablet in tablets:
        tablet.close()


def test_the_buffers_grow_to_their_minimum_when_shards_split(tmp_path):
    engines = RocksEngines(OsFiles(), 1 << 20, 1, 1)
    engines.share_buffers(8)
    tablets = [engines.open(str(tmp_path / str(number))) for number in range(9)]
    for key in range(10):
        for tablet in tablets:
            tablet.write({b"%d" % key: bytes(100)})
    assert engines.write_buffer_bytes == engines._buffers.get_buffer_size() == 8 * 16 << 10
    assert not engines.are_buffers_filling()
    for tablet in tablets:
        tablet.close()


def test_the_buffers_are_reported_as_filling_before_rocksdb_flushes_by_itself(tmp_path):
    engines = RocksEngines(OsFiles(), 1 << 20, 4 << 20, 8)
    tablets = [engines.open(str(tmp_path / str(number))) for number in range(8)]
    for key in range(4000):
        tablets[key % 8].write({b"%d" % key: bytes(1000)})
        if engines.are_buffers_filling():
            break
    assert engines.are_buffers_filling()
    assert not list(tmp_path.glob("*/*.sst"))
    for tablet in tablets:
        tablet.close()


def test_a_tablet_opened_twice_is_refused(engines: RocksEngines, tmp_path: Path) -> None:
    engine = engines.open(str(tmp_path / "t"))
    with pytest.raises(Fatal, match="cannot open tablet"):
        engines.open(str(tmp_path / "t"))
    engine.close()


@pytest.mark.parametrize("reverse", [False, True])
def test_a_damaged_block_ends_no_scan_silently(engines: RocksEngines, tmp_path: Path, reverse: bool) -> None:
    """The binding's own iterator stops at a damaged block as if it had reached the end."""
    engine = engines.open(str(tmp_path / "t"))
    engine.write({b"%04d" % number: b"x" * 100 for number in range(500)})
    engine.flush()
    engine.close()
    table = next((tmp_path / "t").glob("*.sst"))
    content = bytearray(table.read_bytes())
    content[10_500] ^= 0xFF
    table.write_bytes(content)
    damaged = engines.open(str(tmp_path / "t"))
    with pytest.raises(Corrupt):
        list(damaged.scan(b"", b"\xff", reverse=reverse))
    with pytest.raises(Corrupt):
        damaged.get_many([b"%04d" % number for number in range(500)])
    damaged.close()


def test_a_missing_table_is_not_opened_as_if_it_were_empty(engines: RocksEngines, tmp_path: Path) -> None:
    engine = engines.open(str(tmp_path / "t"))
    engine.write({b"a": b"1"})
    engine.flush()
    engine.close()
    next((tmp_path / "t").glob("*.sst")).unlink()
    with pytest.raises(Fatal):
        engines.open(str(tmp_path / "t"))


@pytest.fixture
def tablet(engines: RocksEngines) -> Iterator[Path]:
    """A tablet with data, in a directory that other users may access."""
    with open_place() as place:
        engine = engines.open(str(place / "t"))
        engine.write({b"%04d" % number: b"x" * 100 for number in range(500)})
        engine.flush()
        engine.close()
        yield place / "t"


@pytest.mark.parametrize("name", few([".", "CURRENT", "MANIFEST-*", "*.sst", "LOCK"], 2))
def test_a_file_that_this_user_may_not_read_is_no_damage(
    engines: RocksEngines, tablet: Path, name: str
) -> None:
    for path in [tablet, *tablet.iterdir()]:
        path.chmod(0o777)
    next(tablet.glob(name) if name != "." else iter([tablet])).chmod(0)
    with as_other_user(), pytest.raises(DiskFailed, match=r"Permission denied.*: give it to the user"):
        engines.open(str(tablet))
    for path in [tablet, *tablet.iterdir()]:
        path.chmod(0o777)
    engines.open(str(tablet)).close()


def test_neither_is_a_tablet_for_which_there_are_too_few_descriptors(
    engines: RocksEngines, tablet: Path
) -> None:
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    with open(os.devnull, "rb") as last:
        resource.setrlimit(resource.RLIMIT_NOFILE, (last.fileno() + 3, hard))
    try:
        with pytest.raises(DiskFailed, match=r"Too many open files.*: raise the limit of open files"):
            engines.open(str(tablet))
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))
    engines.open(str(tablet)).close()


def test_a_tablet_closes_on_a_full_disk_too(
    engines: RocksEngines, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """Closing flushes once more. A failure of that flush must not spoil the node's clean stop."""

    class Full:
        def close(self) -> None:
            raise Exception("IO error: No space left on device: While appending to file")

    engine = engines.open(str(tmp_path / "t"))
    engine.close()
    monkeypatch.setattr(engine, "_database", Full())
    engine.close()
    assert "No space left" in caplog.messages[0]


@pytest.mark.parametrize("name", ["CURRENT", "MANIFEST-*", "*.sst"])
def test_a_file_that_the_others_name_and_that_is_gone_is_damage(
    engines: RocksEngines, tablet: Path, name: str
) -> None:
    next(tablet.glob(name)).unlink()
    with pytest.raises(Corrupt):
        engines.open(str(tablet))


def test_a_tablet_is_verified_to_its_last_block_and_left_as_it_is(
    engines: RocksEngines, tablet: Path
) -> None:
    before = sorted(tablet.iterdir())
    assert engines.verify(str(tablet))
    assert sorted(tablet.iterdir()) == before
    table = next(tablet.glob("*.sst"))
    content = bytearray(table.read_bytes())
    content[10_500] ^= 0xFF
    table.write_bytes(content)
    with pytest.raises(Corrupt):
        engines.verify(str(tablet))
    assert not engines.verify(str(tablet / "absent"))


@pytest.mark.parametrize(
    ("message", "expected"),
    [
        ("IO error: No space left on device: While appending to file", DiskFull),
        ("IO error: Disk quota exceeded", DiskFull),
        ("Corruption: block checksum mismatch", Corrupt),
        ("IO error: Input/output error", Fatal),
        ("IO error: While pread offset 4096 len 16: /t/000008.sst: Input/output error", Fatal),
        ("IO error: While fdatasync: /t/000009.sst: Input/output error", DiskFailed),
        ("IO error: While open a file for appending: /t/MANIFEST: Input/output error", DiskFailed),
        ("IO error: While lock file: /t/LOCK: Resource temporarily unavailable", DiskFailed),
        ("IO error: While open a file for random read: /t/8.sst: Too many open files", DiskFailed),
        ("Corruption: IO error: While open a file for random read: /t/8.sst: Permission denied", DiskFailed),
        ("IO error: No such file or directory: While opening a file: /t/MANIFEST-5", Corrupt),
        ("Not implemented: an option of another version", Fatal),
    ],
)
def test_errors_are_translated(message: str, expected: type[Exception]) -> None:
    assert type(_translated(Exception(message), "cannot write")) is expected


def test_what_was_deleted_leaves_the_disk_without_other_writes(engines: RocksEngines, tmp_path: Path) -> None:
    engine = engines.open(str(tmp_path / "tablet"))
    names = [b"a%08d" % number for number in range(20_000)]

    def file_bytes() -> int:
        while True:
            with suppress(FileNotFoundError):  # a compaction has just removed it
                return sum(path.stat().st_size for path in (tmp_path / "tablet").glob("*.sst"))

    engine.write(dict.fromkeys(names, bytes(60)))
    engine.flush()
    assert file_bytes() > 100_000
    engine.write(dict.fromkeys(names))
    engine.flush()
    until(lambda: file_bytes() <= 10_000)
    engine.close()


def test_a_trim_frees_only_the_cache_that_tablets_cannot_need(engines: RocksEngines, tmp_path: Path) -> None:
    engine = engines.open(str(tmp_path / "t"))
    records = {b"%04d" % number: os.urandom(100) for number in range(2000)}
    engine.write(records)
    engine.flush()
    for _ in range(2):
        assert engine.get_many(list(records)) == list(records.values())
        engines.trim_cache(engine.byte_count())
        assert engines._cache.get_usage() > 200_000
        engines.trim_cache(0)
        assert engines._cache.get_usage() < 50_000
    engine.close()


def _table_bytes(directory: Path) -> int:
    return sum(path.stat().st_size for path in directory.glob("*.sst"))


def test_a_rewrite_goes_in_pieces_and_drops_the_deleted_records(engines, tmp_path) -> None:
    engine = engines.open(str(tmp_path / "t"))
    for first in range(0, 300, 100):
        engine.write({b"%03d" % number: os.urandom(2000) for number in range(first, first + 100)})
        engine.flush()
    assert engine.rewrite(b"") is None, "there is nothing to drop"
    # Too few deletions in their file for RocksDB to compact it by itself.
    engine.write({b"%03d" % number: None for number in range(290)} | {b"z%d" % n: b"" for n in range(400)})
    engine.flush()
    assert engine.deleted_share() == pytest.approx(290 / 990)
    starts = [b""]
    while (following := engine.rewrite(starts[-1])) is not None:
        starts.append(following)
    assert len(starts) > 1
    assert len(list(engine.scan(b"", b"z"))) == 10
    engine.close()
    assert _table_bytes(tmp_path / "t") < 40_000


def test_a_rewrite_whose_compaction_fails_says_why(engines, tmp_path) -> None:
    engine, start = engines.open(str(tmp_path / "t")), b""
    engine.write({b"%03d" % number: os.urandom(1000) for number in range(100)})
    engine.flush()
    with next((tmp_path / "t").glob("*.sst")).open("r+b") as table:
        table.seek(50_000)
        table.write(b"damage")
    engine.write({b"000": None} | {b"z%d" % number: b"" for number in range(100)})
    engine.flush()
    with pytest.raises(Corrupt, match=r"cannot rewrite.*checksum"):
        engine.rewrite(start)
    engine.close()


def test_a_rewrite_can_drop_overwritten_records(engines, tmp_path) -> None:
    engine, start = engines.open(str(tmp_path / "t")), b""
    for length in (5000, 10):
        engine.write({b"%03d" % number: os.urandom(length) for number in range(100)})
        engine.flush()
    while start is not None:
        start = engine.rewrite(start, drops_overwritten=True)
    engine.close()
    assert _table_bytes(tmp_path / "t") < 40_000


@pytest.mark.slow
def test_a_checkpoint_beside_flushes_and_compactions_is_whole_without_the_bindings(engines, tmp_path):
    engine, is_over = engines.open(str(tmp_path / "t")), threading.Event()
    names = [b"%03d" % number for number in range(50)]

    def churn() -> None:
        while not is_over.is_set():
            engine.write(dict.fromkeys(names, os.urandom(500)))
            engine._database.compact_range(None, None)

    engine.write(dict.fromkeys(names, b"first"))
    thread = threading.Thread(target=churn)
    thread.start()
    try:
        linked = [
            name for name in "abcde" if engine.flush() or engines.link(engine.directory, str(tmp_path / name))
        ]
    finally:
        is_over.set()
        thread.join()
    with patch.object(rocks.rocksdict, "Checkpoint", side_effect=AssertionError("it holds the GIL")):
        engine.checkpoint(str(tmp_path / "last"))
    engine.close()
    for name in (*linked, "last"):
        assert engines.verify(str(tmp_path / name))
        (value,) = {*engines.read(str(tmp_path / name), names)}
        assert value is not None


def test_without_hard_links_a_checkpoint_is_still_made(engines, tmp_path) -> None:
    engine = engines.open(str(tmp_path / "t"))
    engine.write({b"a": b"1"})
    with patch.object(os, "link", side_effect=OSError(errno.EXDEV, "another file system")):
        engine.checkpoint(str(tmp_path / "copy"))
    engine.close()
    assert engines.read(str(tmp_path / "copy"), [b"a"]) == [b"1"]


@pytest.fixture
def flushed(engines: RocksEngines, tmp_path: Path) -> Iterator[rocks.RocksEngine]:
    with closing(engines.open(str(tmp_path / "t"))) as engine:
        for key in b"a", b"b":
            engine.write({key: b"1"})
            engine.flush()
        yield engine


def test_a_checkpoint_makes_its_folder_or_fails_without_blaming_the_tablet(engines, flushed, tmp_path):
    flushed.checkpoint(copy := f"{tmp_path}/gone/copy")
    assert engines.read(copy, [b"a"]) == [b"1"]
    (tmp_path / "file").touch()
    with pytest.raises(DiskFailed):
        flushed.checkpoint(f"{tmp_path}/file/copy")


@pytest.mark.parametrize(("lost", "step_count"), [("", 0), ("", 1), ("CURRENT", 0), ("*.sst", 0)])
def test_a_checkpoint_that_loses_files_shows_no_damage(engines, flushed, tmp_path, lost, step_count):
    flushed.checkpoint(str(copy := tmp_path / "copy"))
    steps = checksums(engines, str(copy))
    for _ in range(step_count):
        next(steps)
    next(copy.glob(lost)).unlink() if lost else shutil.rmtree(copy)
    with pytest.raises(Fatal) as raised:
        list(steps)
    assert not is_damage(raised.value)


@pytest.mark.slow
@pytest.mark.parametrize("is_copied", [False, True])
def test_a_scrub_without_enough_descriptors_shows_no_damage(engines, flushed, tmp_path, is_copied):
    limits, outcomes = resource.getrlimit(resource.RLIMIT_NOFILE), set()
    for free_count in range(10):
        copy = f"{tmp_path}/copy{free_count}"
        if is_copied:
            flushed.checkpoint(copy)
        with ExitStack() as stack:
            stack.callback(resource.setrlimit, resource.RLIMIT_NOFILE, limits)
            resource.setrlimit(resource.RLIMIT_NOFILE, (len(os.listdir("/dev/fd")) + 20, limits[1]))
            taken = []
            with suppress(OSError):
                while True:
                    taken.append(stack.enter_context(open(os.devnull, "rb")))
            for file in taken[:free_count]:
                file.close()
            try:
                if not is_copied:
                    flushed.checkpoint(copy)
                    engines.read(copy, [b"a"])
                list(checksums(engines, copy))
                outcomes.add("intact")
            except Fatal as error:
                outcomes.add(str(error) if is_damage(error) else "unchecked")
    assert outcomes == {"intact", "unchecked"}
