"""RocksDB on a real disk that runs out of space."""

import os
import shutil
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import pytest

from kvstore.errors import DiskFull, Fatal
from kvstore.files import OsFiles
from kvstore.store.engine.rocks import MIB, RocksEngines
from kvstore.store.machine import read_snapshot_meta
from tests.support.processes import until
from tests.support.tablets import Tablet

LIMIT_S = 60

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(os.geteuid() != 0, reason="needs root, to mount a small disk"),
]


def test_a_tablet_recovers_although_its_failed_flush_is_repeated_all_the_time(tmp_path):
    on_small_disk(fill_and_free, tmp_path)


def test_a_failed_flush_releases_the_log_that_the_engine_has_flushed_by_itself(tmp_path):
    on_small_disk(fail_the_first_flush, tmp_path)


def test_deleted_records_return_their_space_after_a_compaction_has_run_out_of_it(tmp_path):
    on_small_disk(fail_a_compaction_and_delete, tmp_path)


def on_small_disk(story, tmp_path):
    mounted = 'mount -t tmpfs -o size=32m none "$1" && exec "$0" -m "$2" "$1" "$3"'
    command = [
        "unshare",
        "-rm",
        "sh",
        "-c",
        mounted,
        sys.executable,
        tmp_path,
        "tests.integration.test_full_tablet",
        story.__name__,
    ]
    subprocess.run(command, cwd=Path(__file__).parents[2], check=True, timeout=2 * LIMIT_S)


def fill_and_free(disk):
    engine, filler = RocksEngines(OsFiles()).open(str(disk / "tablet")), disk / "filler"
    engine.write({b"a": (value := os.urandom(500_000))})
    with suppress(OSError):
        filler.write_bytes(bytes(32 << 20))
    for _ in range(2):
        with pytest.raises(DiskFull):
            engine.flush()
    filler.unlink()
    until(lambda: engine.flush() is None, LIMIT_S, ignoring=(DiskFull,))
    engine.write({b"b": b"1"})
    engine.close()
    assert engine.engines.read(engine.directory, [b"a"]) == [value]


def fail_the_first_flush(disk):
    tablet = Tablet(RocksEngines(OsFiles(), write_buffer_bytes=4 * MIB), str(disk / "tablet"))
    for _ in range(8):
        tablet.put(b"page", os.urandom(500_000))
    until(tablet.machine.engine._database.live_files, LIMIT_S)
    with suppress(OSError):
        (disk / "filler").write_bytes(bytes(32 * MIB))
    with suppress(DiskFull):
        tablet.put(b"page", os.urandom(500_000))
    with pytest.raises(DiskFull):
        tablet.machine.flush()()
    durable = tablet.machine.durable_applied
    tablet.machine.close()
    assert 0 < durable <= read_snapshot_meta(tablet.engines, tablet.directory).index


def fail_a_compaction_and_delete(disk):
    engine = RocksEngines(OsFiles()).open(str(disk / "tablet"))

    def write(records):
        # As in a real tablet, all tables overlap.
        engine.write({b"a": b"first", **records, b"z": b"last"})
        engine.flush()

    def rewrite():
        start = b""
        while start is not None:
            start = engine.rewrite(start)
        return True

    keys = [b"k%d" % number for number in range(20)]
    write({key: os.urandom(MIB) for key in keys[:10]})
    write({key: os.urandom(MIB) for key in keys[10:]})
    write({keys[0]: None})
    for _ in range(2):
        with pytest.raises(Fatal, match="a compaction has failed"):
            rewrite()
    assert not engine.is_stalled()
    write(dict.fromkeys(keys))
    until(rewrite, LIMIT_S, ignoring=(Fatal,))
    until(lambda: shutil.disk_usage(disk).used < 4 * MIB, LIMIT_S)
    assert list(engine.scan(b"", b"\xff" * 9)) == [(b"a", b"first"), (b"z", b"last")]
    engine.close()


if __name__ == "__main__":
    globals()[sys.argv[2]](Path(sys.argv[1]))
