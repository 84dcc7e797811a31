"""One disk under several processes, each with its own open files, locks and injected faults."""

import errno
from collections.abc import Callable
from random import Random

from kvstore.files import FileLock, Locked, parent
from tests.support.sim_files import SimFiles, _Directory


class SharedDisk:
    def __init__(self, rng: Random, on_power_cut: Callable[[], None]) -> None:
        """`on_power_cut` must end all processes."""
        self._rng = rng
        self.on_power_cut = on_power_cut
        self.directories: dict[str, _Directory] = {}
        self.views: list[View] = []
        self.unsynced_renames: list[tuple[str, str]] = []
        """Of directories. As in a journal, they are durable before a later one is made or removed."""

    def view(self) -> View:
        self.views.append(View(self, self._rng.getrandbits(32)))
        return self.views[-1]

    def move_tree(self, old: str, new: str) -> None:
        for path in [each for each in self.directories if f"{each}/".startswith(f"{old}/")]:
            self.directories[new + path.removeprefix(old)] = self.directories.pop(path)


class View(SimFiles):
    def __init__(self, disk: SharedDisk, seed: int) -> None:
        super().__init__(seed)
        self._disk = disk
        self._directories = disk.directories

    def crash(self, rng: Random) -> None:
        self._disk.on_power_cut()
        renames = self._disk.unsynced_renames
        for old, new in reversed(renames[rng.randint(0, len(renames)) :]):
            self._disk.move_tree(new, old)
        renames.clear()
        super().crash(rng)

    def lock(self, path: str) -> FileLock:
        if any(path in view.locked for view in self._disk.views):
            raise Locked(errno.EAGAIN, "held by another process", path)
        return super().lock(path)

    def free_bytes(self, path: str) -> int:
        return min(SimFiles.free_bytes(view, path) for view in self._disk.views)

    def rename(self, old: str, new: str) -> None:
        if old not in self._directories:
            super().rename(old, new)
        elif self.exists(new) and self.list(new):
            raise OSError(errno.ENOTEMPTY, "directory not empty", new)
        else:
            self.step("rename", new)
            self._disk.move_tree(old, new)
            self._disk.unsynced_renames.append((old, new))

    def sync_dir(self, path: str) -> None:
        super().sync_dir(path)
        self._sync_renames(path)

    def mkdirs(self, path: str) -> None:
        self._sync_renames(parent(path))
        super().mkdirs(path)

    def remove_tree(self, path: str) -> None:
        self._sync_renames(parent(path))
        super().remove_tree(path)

    def _sync_renames(self, path: str) -> None:
        self._disk.unsynced_renames = [
            each for each in self._disk.unsynced_renames if parent(each[0]) != path
        ]
