"""Manages the files in the log's directory: creates segments, retires old ones, and reserves space.

The *spare* is an old segment file that is kept for reuse. The *reserve* is a file whose space the log uses
for its own cleanup when the disk is full.

A crash may interrupt any step: a new segment gets its name last, and one segment's removal is durable before
the next begins. Files other than named segments never affect correctness.
"""

from collections.abc import Sequence

import msgspec

from kvstore.errors import DiskFull
from kvstore.files import File, Files, is_full, join
from kvstore.wal.segment import (
    HEADER_BYTES,
    RESERVE_NAME,
    UNFINISHED,
    Header,
    Segment,
    encode_header,
    is_spare,
    name_of,
    spare_name_of,
)


class WalSettings(msgspec.Struct, frozen=True):
    segment_bytes: int = 64 << 20
    reserve_bytes: int = 8 << 20
    """Space reserved so that recovery and reclaiming can write on a full disk."""
    start_free_bytes: int = 0
    """With less free disk space, a start deletes kept segments before it writes anything."""
    loaded_bytes_max: int = 32 << 20
    """About this many bytes of committed entries are loaded at a start. Older ones stay on disk."""
    zero_ahead_bytes: int = 1 << 20
    inventory_every_bytes: int = 1 << 20
    """Log bytes between two inventory records. An inventory lists each replica's last record, and so proves
    that earlier damage did not hit a replica that has written nothing since."""


class SegmentFiles:
    def __init__(self, files: Files, directory: str, settings: WalSettings, identity: bytes) -> None:
        self._files = files
        self._directory = directory
        self._settings = settings
        self._identity = identity
        self._spare: str | None = None
        self.has_reserve = False
        self.segments: list[tuple[int, int]] = []
        """(number, capacity) of each segment, oldest first. The last segment is being written."""

    @property
    def byte_count(self) -> int:
        """The approximate size of all files. Any thread may read it."""
        spare_bytes = 0 if self._spare is None else self._settings.segment_bytes
        reserve_bytes = self._settings.reserve_bytes if self.has_reserve else 0
        return sum(capacity for _, capacity in self.segments[:]) + spare_bytes + reserve_bytes

    def path(self, number: int) -> str:
        return join(self._directory, name_of(number))

    def adopt(self, numbers: Sequence[int], oldest: int) -> None:
        """Take over the existing files, and remove the leftovers of a crash."""
        for name in self._files.list(self._directory):
            if name.endswith(UNFINISHED) or (is_spare(name) and self._spare is not None):
                self._files.remove(join(self._directory, name))
            elif is_spare(name):
                self._spare = name
        self.has_reserve = self._files.exists(join(self._directory, RESERVE_NAME))
        self.segments = [(number, self._files.byte_count(self.path(number))) for number in numbers]
        # A rename or removal just before the crash may not be durable yet.
        self._files.sync_dir(self._directory)
        while self.segments and self.segments[0][0] < oldest:
            self.retire()

    def make(self, number: int, first_sequence: int, needed: int, *, is_own: bool) -> Segment:
        """Create the next segment, of at least `needed` bytes. The log's own writes (`is_own`) may use the
        reserve.

        Raises: DiskFull, with nothing changed. OSError."""
        name, file, is_written_before = self._space(number, needed, is_own)
        path = join(self._directory, name)
        try:
            capacity = self._files.byte_count(path)
            nonce = int.from_bytes(self._files.entropy(8), "little")
            header = Header(number, nonce, first_sequence, capacity, self._identity, is_written_before)
            file.write_at(0, encode_header(header))
            file.datasync()
        except OSError as error:
            file.close()
            if not is_full(error):
                raise
            # Possible on a copy-on-write file system. The file is not named as a segment yet.
            self._files.remove(path)
            self._forget(name)
            raise DiskFull("no space for a new segment of the log") from error
        self._files.rename(path, self.path(number))
        self._files.sync_dir(self._directory)
        self._forget(name)
        self.segments.append((number, capacity))
        return Segment(file, header, HEADER_BYTES, self._settings.zero_ahead_bytes)

    def _space(self, number: int, needed: int, is_own: bool) -> tuple[str, File, bool]:
        """Find or create a segment's file. Return its name, the file, and whether it was written before."""
        if self._spare is not None and self._is_big_enough(self._spare, needed):
            return self._spare, self._files.open(join(self._directory, self._spare)), True
        name = name_of(number) + UNFINISHED
        wanted = max(self._settings.segment_bytes, needed)
        try:
            return name, self._files.create(join(self._directory, name), wanted), False
        except OSError as error:
            if not is_full(error):
                raise
            if not (is_own and self.has_reserve and self._is_big_enough(RESERVE_NAME, needed)):
                raise DiskFull("no space for a new segment of the log", needed_bytes=wanted) from error
        return RESERVE_NAME, self._files.open(join(self._directory, RESERVE_NAME)), False

    def _is_big_enough(self, name: str, needed: int) -> bool:
        return self._files.byte_count(join(self._directory, name)) >= needed

    def _forget(self, name: str) -> None:
        if name == self._spare:
            self._spare = None
        elif name == RESERVE_NAME:
            self.has_reserve = False

    def retire(self, *, is_kept: bool = False) -> None:
        """Drop the oldest segment. If it `is_kept`, its file has been renamed already. The change is durable
        on return, so that the segment numbers never have a gap."""
        number, _ = self.segments.pop(0)
        if not is_kept:
            self.recycle(number, self.path(number))
        self._files.sync_dir(self._directory)

    def recycle(self, number: int, path: str) -> None:
        """The file of a dropped segment becomes the reserve or the spare, if either is missing."""
        if not self.has_reserve:
            self._files.rename(path, join(self._directory, RESERVE_NAME))
            self.has_reserve = True
        elif self._spare is None:
            self._files.rename(path, join(self._directory, spare_name_of(number)))
            self._spare = spare_name_of(number)
        else:
            self._files.remove(path)

    @property
    def has_spare(self) -> bool:
        return self._spare is not None

    def drop_spare(self) -> None:
        if self._spare is not None:
            self._files.remove(join(self._directory, self._spare))
            self._spare = None
            self._files.sync_dir(self._directory)

    def fill_reserve(self) -> None:
        """Recreate the reserve file if it is missing, unless the disk is full."""
        if self.has_reserve:
            return
        path = join(self._directory, RESERVE_NAME)
        try:
            self._files.create(path + UNFINISHED, self._settings.reserve_bytes).close()
        except OSError as error:
            if not is_full(error):
                raise
            return
        self._files.rename(path + UNFINISHED, path)
        self._files.sync_dir(self._directory)
        self.has_reserve = True
