"""Tablets on RocksDB in a real directory, while the rest of the disk is simulated.

RocksDB does its own I/O, so its tablets cannot live in `SimFiles`. `SplitFiles` sends paths below the tablets
and snapshots of a node to the file system, all others to the simulated disk.

RocksDB's own log is off, so unflushed data is only in memory, and a crash must lose it. But `close` would
flush it. So a crash copies the tablet's directory while the database is open, closes the database, and puts
the copy in the directory's place. A flush syncs its files before it returns, so a power loss has the same
result. An interrupted flush happens completely or not at all (`SimFiles.step` decides), as RocksDB promises.

Not simulated here: rot, full disks, torn writes and lost unsynced writes of the tablets themselves.
"""

import os
import shutil
from collections.abc import Sequence
from typing import Any

from kvstore.files import File, FileLock, OsFiles, join
from kvstore.store.engine.rocks import RocksEngine, RocksEngines
from tests.support.sim_files import SimFiles

REAL = ("/data/tablets", "/data/snapshots", "/data/aside")


class SplitFiles(SimFiles):
    """`SimFiles`, except that paths below `REAL` are mapped to the real directory `root`."""

    def __init__(self, seed: int, root: str) -> None:
        super().__init__(seed)
        self._os = OsFiles()
        self._root = root
        for each in REAL:
            os.makedirs(self.real(each), exist_ok=True)

    @staticmethod
    def is_real(path: str) -> bool:
        return path.startswith(REAL)

    def real(self, path: str) -> str:
        return self._root + path

    def create(self, path: str, allocate_bytes: int = 0) -> File:
        if self.is_real(path):
            return self._os.create(self.real(path), allocate_bytes)
        return super().create(path, allocate_bytes)

    def open(self, path: str) -> File:
        return self._os.open(self.real(path)) if self.is_real(path) else super().open(path)

    def read(self, path: str) -> bytes:
        return self._os.read(self.real(path)) if self.is_real(path) else super().read(path)

    def write_atomic(self, path: str, content: bytes) -> None:
        if self.is_real(path):
            self._os.write_atomic(self.real(path), content)
        else:
            super().write_atomic(path, content)

    def rename(self, old: str, new: str) -> None:
        if self.is_real(old):
            self._os.rename(self.real(old), self.real(new))
        else:
            super().rename(old, new)

    def sync_dir(self, path: str) -> None:
        if not self.is_real(path):
            super().sync_dir(path)

    def remove(self, path: str) -> None:
        if self.is_real(path):
            self._os.remove(self.real(path))
        else:
            super().remove(path)

    def remove_tree(self, path: str) -> None:
        if self.is_real(path):
            self.step("remove", path)
            self._os.remove_tree(self.real(path))
        else:
            super().remove_tree(path)

    def list(self, path: str) -> list[str]:
        return self._os.list(self.real(path)) if self.is_real(path) else super().list(path)

    def exists(self, path: str) -> bool:
        return self._os.exists(self.real(path)) if self.is_real(path) else super().exists(path)

    def byte_count(self, path: str) -> int:
        return self._os.byte_count(self.real(path)) if self.is_real(path) else super().byte_count(path)

    def mkdirs(self, path: str) -> None:
        if self.is_real(path):
            self._os.mkdirs(self.real(path))
        else:
            super().mkdirs(path)

    def check_access(self, path: str) -> None:
        if self.is_real(path):
            self._os.check_access(self.real(path))
        else:
            super().check_access(path)

    def lock(self, path: str) -> FileLock:
        assert not self.is_real(path), "nothing locks a tablet by `Files`"
        return super().lock(path)


class SimRocksEngine(RocksEngine):
    """A `RocksEngine` that `SimRocksEngines` tracks while open. The process may crash at each blocking
    step."""

    engines: SimRocksEngines

    def flush(self) -> None:
        self.engines.files.step("write", self.directory)
        super().flush()

    def checkpoint(self, directory: str) -> None:
        self.engines.files.step("write", directory)
        super().checkpoint(self.engines.files.real(directory))

    def close(self) -> None:
        self.engines.opened.pop(id(self), None)
        super().close()


class SimRocksEngines(RocksEngines):
    """Opens tablets by their simulated paths."""

    def __init__(self, files: SplitFiles) -> None:
        super().__init__(OsFiles(), block_cache_bytes=4 << 20, write_buffer_bytes=16 << 20)
        self.files = files
        self.opened: dict[int, SimRocksEngine] = {}

    def open(self, directory: str) -> SimRocksEngine:
        real = self.files.real(directory)
        os.makedirs(real, exist_ok=True)
        engine = SimRocksEngine(self, real, self._options())
        self.opened[id(engine)] = engine
        return engine

    def open_read_only(self, directory: str) -> RocksEngine:
        return super().open_read_only(self.files.real(directory))

    def read(self, directory: str, keys: Sequence[bytes]) -> list[bytes | None]:
        return super().read(self.files.real(directory), keys)

    def verify(self, directory: str) -> bool:
        return super().verify(self.files.real(directory))

    def crash(self) -> None:
        """Discard the unflushed data of all open tablets, as the death of the process would."""
        for engine in list(self.opened.values()):
            directory = engine.directory
            if not os.path.isdir(directory):
                engine.close()
                continue
            copy = directory + "-crashed"
            copy_still(directory, copy)
            engine.close()
            shutil.rmtree(directory)
            os.rename(copy, directory)
        assert not self.opened, "a tablet outlived its process"


def copy_still(directory: str, copy: str) -> None:
    """Take a consistent copy of an open database: retry if a file changed during the copy."""
    while True:
        before = _file_sizes(directory)
        shutil.rmtree(copy, ignore_errors=True)
        os.mkdir(copy)
        try:
            for name, _size in before:
                if name != "LOCK":
                    shutil.copyfile(join(directory, name), join(copy, name))
        except FileNotFoundError:
            continue
        if _file_sizes(directory) == before:
            return


def _file_sizes(directory: str) -> list[tuple[str, int]]:
    found: list[tuple[str, int]] = []
    for name in sorted(os.listdir(directory)):
        path = join(directory, name)
        if os.path.isfile(path):
            found.append((name, os.path.getsize(path)))
    return found


def put_on_rocksdb(machine: Any, seed: int, root: str) -> None:
    """Let the tablets of one simulated machine live below the real directory `root`."""
    files = SplitFiles(seed, root)
    machine.files = files
    lives: list[SimRocksEngines] = []

    def engines() -> SimRocksEngines:
        lives.append(SimRocksEngines(files))
        return lives[-1]

    def crash() -> None:
        while lives:
            lives.pop().crash()

    machine.engines = engines
    machine.on_death = crash
