"""RocksDB on a real disk that has no byte left for a moment."""

import os
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import pytest

from kvstore.errors import DiskFull
from kvstore.files import OsFiles
from kvstore.store.engine.rocks import RocksEngines
from tests.support.processes import until

LIMIT_S = 60


@pytest.mark.slow
@pytest.mark.skipif(os.geteuid() != 0, reason="needs root, to mount a small disk")
def test_a_tablet_recovers_although_its_failed_flush_is_repeated_all_the_time(tmp_path):
    mounted = 'mount -t tmpfs -o size=32m none "$1" && exec "$0" -m "$2" "$1"'
    command = [
        "unshare",
        "-rm",
        "sh",
        "-c",
        mounted,
        sys.executable,
        tmp_path,
        "tests.integration.test_full_tablet",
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


if __name__ == "__main__":
    fill_and_free(Path(sys.argv[1]))
