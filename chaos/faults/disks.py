"""Disks that can lose power or fill up, and that keep only synced data after a power cut.

A `LoopDisk` is an ext4 file system in a file. Cutting its power is one ioctl on the mounted file system
(`EXT4_IOC_SHUTDOWN` without flushing the journal): unsynced data is lost, every later write fails, and the
next mount replays the journal as after a power failure. Needs only root and loop devices.

`tests/integration/test_disks.py` shows that the test of a power cut fails when syncs do nothing.
"""

import contextlib
import fcntl
import os
import shutil
import struct
import subprocess
import time
from pathlib import Path

_SHUTDOWN = (2 << 30) | (4 << 16) | (ord("X") << 8) | 125
"""_IOR('X', 125, __u32), the same for ext4 and xfs."""

_WITHOUT_LOG_FLUSH = 2

_FILLER = "filler"
_FILL_STEP_BYTES = 64 << 20

RELEASE_S = 3.0
"""How long to wait for an image that is still in use."""

COMMIT_S = 3600
"""Interval of automatic journal commits. It is long, so that only synced data survives."""


class LoopDisk:
    """An ext4 file system of `size_bytes` in `place`, mounted at `place`/disk."""

    def __init__(self, place: Path, size_bytes: int) -> None:
        self.path = place / "disk"
        self._image = place / "disk.img"
        self.path.mkdir(parents=True, exist_ok=True)
        with self._image.open("wb") as image:
            image.truncate(size_bytes)
        _run("mkfs.ext4", "-q", "-F", "-m", "0", str(self._image))
        self.is_mounted = False
        self.mount()

    def mount(self) -> None:
        _run("mount", "-o", f"loop,commit={COMMIT_S}", str(self._image), str(self.path))
        self.is_mounted = True

    def unmount(self) -> None:
        """Unmount, waiting for exiting processes. After `RELEASE_S`, fall back to a lazy unmount."""
        deadline = time.monotonic() + RELEASE_S
        while self.is_mounted:
            try:
                _run("umount", str(self.path))
            except OSError:
                if time.monotonic() < deadline:
                    time.sleep(0.05)
                    continue
                _run("umount", "--lazy", str(self.path))
            self.is_mounted = False

    def sync(self) -> None:
        _run("sync", "-f", str(self.path))

    def fill(self, left_bytes: int) -> int:
        """Take all free space but `left_bytes`, until `empty`. Returns the bytes that are free now."""
        with (self.path / _FILLER).open("ab") as filler, contextlib.suppress(OSError):
            # A node may take some of the space meanwhile. The disk is then full sooner.
            while (surplus := shutil.disk_usage(self.path).free - left_bytes) > 0:
                size = os.fstat(filler.fileno()).st_size
                os.posix_fallocate(filler.fileno(), size, min(surplus, _FILL_STEP_BYTES))
        return shutil.disk_usage(self.path).free

    def empty(self) -> None:
        (self.path / _FILLER).unlink(missing_ok=True)

    def cut_power(self) -> None:
        """Drop all unsynced data. From now on, writes fail."""
        handle = os.open(self.path, os.O_RDONLY)
        try:
            fcntl.ioctl(handle, _SHUTDOWN, struct.pack("I", _WITHOUT_LOG_FLUSH))
        finally:
            os.close(handle)

    def restore_power(self) -> None:
        """Remount the disk after a power cut. No process may still have files open on it."""
        self.unmount()
        if not self._is_released():
            # A container that started meanwhile, or an open file, keeps the dead file system alive. Mounting
            # the same image would return that file system, so mount a copy.
            replacement = self._image.with_suffix(f".{time.monotonic_ns()}")
            _run("cp", "--sparse=always", str(self._image), str(replacement))
            self._image.unlink()
            self._image = replacement
        self.mount()

    def _is_released(self) -> bool:
        """Wait until no loop device uses the image. False on timeout."""
        deadline = time.monotonic() + RELEASE_S
        while self._is_attached():
            if time.monotonic() > deadline:
                return False
            time.sleep(0.02)
        return True

    def _is_attached(self) -> bool:
        for backing in Path("/sys/block").glob("loop*/loop/backing_file"):
            with contextlib.suppress(OSError):
                if backing.read_text().strip() == str(self._image):
                    return True
        return False

    def close(self) -> None:
        self.unmount()
        self._image.unlink(missing_ok=True)


def can_mount() -> str | None:
    """The missing requirement, or None if loop disks work on this machine."""
    if os.geteuid():
        return "needs root for loop devices"
    missing = [tool for tool in ("mkfs.ext4", "mount", "umount") if shutil.which(tool) is None]
    if missing:
        return f"needs {', '.join(missing)}"
    return None if Path("/dev/loop-control").exists() else "needs loop devices"


def _run(*command: str) -> None:
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    if done.returncode:
        raise OSError(f"{' '.join(command)}: {done.stderr.strip()}")
