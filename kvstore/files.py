"""The file system interface. All of a node's own disk writes go through `Files`.

Tests and the simulator replace it to lose unsynced data, tear writes, fail, fill up or rot
(`tests/support/sim_files.py`). RocksDB does its own I/O, and its state can be rebuilt from the log. All calls
block, so the event loop must not make them on a hot path.

Durability is that of POSIX: content is safe after `File.datasync`, and a name (created, renamed or removed)
after `sync_dir` of its directory. Failures raise `OSError`; `is_full` recognises a full disk.
"""

import errno
import os
import shutil
import sys
from contextlib import closing, suppress
from functools import partial
from typing import Final, NoReturn, Protocol

if sys.platform != "win32":
    import fcntl

TEMPORARY = ".tmp"
"""Suffix of a file that `write_atomic` has not finished. A crash may leave one behind; it is never read."""
FOUND_BY_FSCK: Final = "lost+found"
"""The directory that fsck keeps at the root of a file system. It is not part of a node's data."""

_FS_IOC_GETVERSION: Final = 0x80087601
_OWNER: Final = "give it to the user that runs the node (chown -R)"
_HOLDER: Final = "stop the process that holds it"
REMEDIES: Final = {
    errno.EACCES: _OWNER,
    errno.EPERM: _OWNER,
    errno.EROFS: "mount it for writing",
    errno.EMFILE: "raise the limit of open files (ulimit -n)",
    errno.ENFILE: "raise the system's limit of open files (sysctl fs.file-max)",
    errno.ENOMEM: "free memory, or give the process more",
    errno.ENOSPC: "make room on the disk",
    errno.EDQUOT: "make room in the quota",
    errno.EIO: "look at the disk (kernel log, SMART)",
    errno.ENODEV: "look at the disk (kernel log, SMART)",
    errno.ENXIO: "look at the disk (kernel log, SMART)",
    errno.ESTALE: "mount it again",
    errno.ENOTCONN: "mount it again",
    errno.EAGAIN: _HOLDER,
    errno.ENOLCK: _HOLDER,
}
"""Advice for the operator, for each `errno` that makes files inaccessible without implying damage."""


class Locked(OSError):
    """Another process holds the lock."""


class File(Protocol):
    """An open file. Reads and writes take an offset; there is no file position."""

    def write_at(self, offset: int, content: bytes) -> None:
        """Write all of `content` or raise. After a failure, the content of that range is unknown."""
        ...

    def read_at(self, offset: int, count: int) -> bytes:
        """Up to `count` bytes, fewer only at the end of the file."""
        ...

    def datasync(self) -> None:
        """Return once all writes so far, and the file's length, would survive a power cut. After a failure
        the state of unsynced writes is unknown, and a successful retry proves nothing."""
        ...

    def close(self) -> None: ...


class FileLock(Protocol):
    def release(self) -> None: ...


class Files(Protocol):
    def create(self, path: str, allocate_bytes: int = 0) -> File:
        """Create a file of `allocate_bytes` zeros and reserve its space. The content is synced, but the name
        needs `sync_dir`. Raises FileExistsError; any other failure leaves no file behind."""
        ...

    def open(self, path: str) -> File:
        """Open an existing file for reading and writing."""
        ...

    def read(self, path: str) -> bytes:
        """Return the whole content. Works on a read-only file."""
        ...

    def write_atomic(self, path: str, content: bytes) -> None:
        """Replace the file's content atomically and durably: a crash leaves the old content or the new."""
        ...

    def rename(self, old: str, new: str) -> None:
        """Rename within one directory, replacing `new`. Not durable before `sync_dir`."""
        ...

    def sync_dir(self, path: str) -> None: ...

    def remove(self, path: str) -> None: ...

    def remove_tree(self, path: str) -> None:
        """Remove a directory and its contents, if it exists."""
        ...

    def list(self, path: str) -> list[str]:
        """Names in the directory, sorted."""
        ...

    def exists(self, path: str) -> bool: ...

    def byte_count(self, path: str) -> int: ...

    def place(self, path: str) -> str:
        """Text that is the same for as long as the file or directory exists, and differs for a copy of it."""
        ...

    def mkdirs(self, path: str) -> None:
        """Create the directory and its parents durably, unless they exist."""
        ...

    def free_bytes(self, path: str) -> int:
        """Space that this process may still use on the disk that holds `path`."""
        ...

    def check_access(self, path: str) -> None:
        """Raise OSError unless all files below `path` are readable and all its directories are writable."""
        ...

    def lock(self, path: str) -> FileLock:
        """Lock the file `path`, creating it if needed, until release or process exit. Raises Locked."""
        ...

    def entropy(self, count: int) -> bytes:
        """Unpredictable bytes, seeded in a simulation."""
        ...


def is_full(error: OSError) -> bool:
    """Whether the disk or the quota had no space left."""
    return error.errno in (errno.ENOSPC, errno.EDQUOT)


def obstacle_in(text: str) -> int | None:
    """Return the `errno` of `REMEDIES` whose system message occurs in a library's error text, if any."""
    return next((number for number in REMEDIES if os.strerror(number) in text), None)


def explained(error: OSError) -> str:
    """Return one line for the operator with the path, the error and a remedy."""
    where = f"{error.filename}: " if error.filename else ""
    remedy = f": {REMEDIES[error.errno]}" if error.errno in REMEDIES else ""
    return f"{where}{error.strerror or error}{remedy}"


def read_atomic(files: Files, path: str) -> bytes:
    """Sync the directory, then read a file that `write_atomic` wrote. If the writer was killed right after
    its rename, the rename is only in the page cache. Later writes must not depend on content that a power cut
    can undo."""
    files.sync_dir(parent(path))
    return files.read(path)


def make_private(directory: str, own_folders: tuple[str, ...]) -> None:
    """Take all rights to a directory and its entries from everybody but their owner. What this process may
    not change stays as it is, such as the root of a volume. So does the target of a symbolic link, which
    others may need, unless the link's name is in `own_folders`."""
    entries = [
        each.path for each in os.scandir(directory) if each.name in own_folders or not each.is_symlink()
    ]
    for path in (directory, *entries):
        with suppress(OSError):
            if (mode := os.stat(path).st_mode) & 0o077:
                os.chmod(path, mode & 0o7700)


def parent(path: str) -> str:
    return os.path.dirname(path) or "."


def join(directory: str, *names: str) -> str:
    return os.path.join(directory, *names)


class OsFile:
    __slots__ = ("_descriptor",)

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor

    def write_at(self, offset: int, content: bytes) -> None:
        written = os.pwrite(self._descriptor, content, offset)
        while written < len(content):
            count = os.pwrite(self._descriptor, memoryview(content)[written:], offset + written)
            if count == 0:
                raise OSError(errno.EIO, "write made no progress")
            written += count

    def read_at(self, offset: int, count: int) -> bytes:
        parts = []
        while count > 0:
            part = os.pread(self._descriptor, count, offset)
            if not part:
                break
            parts.append(part)
            offset += len(part)
            count -= len(part)
        return b"".join(parts)

    def datasync(self) -> None:
        _datasync(self._descriptor)

    def close(self) -> None:
        if self._descriptor >= 0:
            os.close(self._descriptor)
            self._descriptor = -1


class OsLock:
    __slots__ = ("_descriptor",)

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor

    def release(self) -> None:
        if self._descriptor >= 0:
            os.close(self._descriptor)
            self._descriptor = -1


class OsFiles:
    """`Files` on the real file system."""

    def create(self, path: str, allocate_bytes: int = 0) -> File:
        descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
        try:
            if allocate_bytes:
                _allocate(descriptor, allocate_bytes)
            os.fsync(descriptor)
        except BaseException:
            os.close(descriptor)
            os.unlink(path)
            raise
        return OsFile(descriptor)

    def open(self, path: str) -> File:
        return OsFile(os.open(path, os.O_RDWR | os.O_CLOEXEC))

    def read(self, path: str) -> bytes:
        with open(path, "rb") as file:
            return file.read()

    def write_atomic(self, path: str, content: bytes) -> None:
        temporary = path + TEMPORARY
        flags = os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC
        with closing(OsFile(os.open(temporary, flags, 0o600))) as file:
            file.write_at(0, content)
            file.datasync()
        os.replace(temporary, path)
        self.sync_dir(parent(path))

    def rename(self, old: str, new: str) -> None:
        os.replace(old, new)

    def sync_dir(self, path: str) -> None:
        descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        try:
            os.fsync(descriptor)
        finally:
            os.close(descriptor)

    def remove(self, path: str) -> None:
        os.unlink(path)

    def remove_tree(self, path: str) -> None:
        if self.exists(path) and os.path.isdir(path):
            shutil.rmtree(path)

    def list(self, path: str) -> list[str]:
        return sorted(os.listdir(path))

    def exists(self, path: str) -> bool:
        # Not `os.path.exists`, which would report a path that we may not access as absent.
        try:
            os.stat(path)
        except FileNotFoundError, NotADirectoryError:
            return False
        return True

    def byte_count(self, path: str) -> int:
        return os.stat(path).st_size

    def place(self, path: str) -> str:
        """The inode's number and, since numbers are reused, its generation if the file system has one. Times
        would not do: Kubernetes changes the owner of all files at each start."""
        descriptor, generation = os.open(path, os.O_RDONLY), b""
        try:
            with suppress(OSError):
                generation = fcntl.ioctl(descriptor, _FS_IOC_GETVERSION, bytes(8))
            return f"{os.fstat(descriptor).st_ino}/{generation.hex()}"
        finally:
            os.close(descriptor)

    def mkdirs(self, path: str) -> None:
        missing: list[str] = []
        directory = path
        while not os.path.isdir(directory):
            missing.append(directory)
            directory = parent(directory)
        for directory in reversed(missing):
            os.makedirs(directory, mode=0o700, exist_ok=True)
            self.sync_dir(parent(directory))

    def free_bytes(self, path: str) -> int:
        stat = os.statvfs(path)
        return stat.f_bavail * stat.f_frsize

    def check_access(self, path: str) -> None:
        for directory, names, files in os.walk(path, onerror=_raise):
            if FOUND_BY_FSCK in names:
                names.remove(FOUND_BY_FSCK)
            _demand(directory, os.R_OK | os.W_OK | os.X_OK)
            for name in files:
                _demand(join(directory, name), os.R_OK)

    def lock(self, path: str) -> FileLock:
        descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError as error:
            os.close(descriptor)
            if error.errno in (errno.EAGAIN, errno.EACCES):
                raise Locked(error.errno, "held by another process", path) from None
            raise
        return OsLock(descriptor)

    def entropy(self, count: int) -> bytes:
        return os.urandom(count)


def _raise(error: OSError) -> NoReturn:
    raise error


def _demand(path: str, mode: int) -> None:
    may = partial(os.access, path, effective_ids=os.access in os.supports_effective_ids)
    if not may(mode):
        is_read_only = os.statvfs(path).f_flag & os.ST_RDONLY and may(mode & ~os.W_OK)
        number = errno.EROFS if is_read_only else errno.EACCES
        raise OSError(number, os.strerror(number), path)


def _allocate(descriptor: int, count: int) -> None:
    if hasattr(os, "posix_fallocate"):
        os.posix_fallocate(descriptor, 0, count)
        return
    zeros = bytes(1 << 20)
    for offset in range(0, count, len(zeros)):
        os.pwrite(descriptor, zeros[: count - offset], offset)


def _datasync(descriptor: int) -> None:
    if sys.platform == "darwin":
        # On macOS, fsync does not flush the drive's volatile cache.
        fcntl.fcntl(descriptor, fcntl.F_FULLFSYNC)
    else:
        os.fdatasync(descriptor)
