"""The *kept segments*: old segments that only other members need, to catch up without a snapshot.

    kept-<number>.log     the segment, renamed
    kept-<number>.index   where its entries are: checksum u32, then MessagePack

All their entries are committed, and flushed to their tablets. So they are no part of the log that recovery
checks, and a start reads only their indexes. Whatever is missing or damaged here shortens what a replica can
send, and does no other harm.
"""

import re
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Final, NamedTuple

import msgspec

from kvstore.base.checksums import crc32c
from kvstore.files import Files, is_full, join
from kvstore.types import LogIndex
from kvstore.wal.index import Piece
from kvstore.wal.record import Key

type Pieces = Mapping[Key, Sequence[Piece]]

_NAME: Final = re.compile(r"kept-(\d{16})\.log")
_decode: Final = msgspec.msgpack.Decoder(list[tuple[Key, list[Piece]]]).decode


class KeptSegment(NamedTuple):
    capacity: int
    last_indexes: Mapping[Key, LogIndex]
    """The last entry that each replica has in the segment."""


class KeptSegments:
    def __init__(self, files: Files, directory: str) -> None:
        self._files = files
        self._directory = directory
        self.segments: dict[int, KeptSegment] = {}
        """By number, oldest first."""
        self.unreadable: set[int] = set()
        """The segments whose files have failed a read, and must not be reused for new records."""
        self.byte_count = 0

    def path(self, number: int, extension: str = "log") -> str:
        return join(self._directory, f"kept-{number:016d}.{extension}")

    def load(self) -> list[Pieces]:
        """Find the kept segments at a start, and return their pieces. Changes no file."""
        names = self._files.list(self._directory) if self._files.exists(self._directory) else []
        found: list[Pieces] = []
        for number in (int(match[1]) for match in map(_NAME.fullmatch, names) if match):
            with suppress(OSError, msgspec.MsgspecError):
                content = self._files.read(self.path(number, "index"))
                if content[:4] == _checksum(content[4:]):
                    pieces = dict(_decode(content[4:]))
                    self._note(number, self._files.byte_count(self.path(number)), pieces)
                    found.append(pieces)
        return found

    def remove_debris(self) -> None:
        """Remove the files that `load` could not use."""
        used = {self.path(number, extension) for number in self.segments for extension in ("log", "index")}
        for name in self._files.list(self._directory):
            if name.startswith("kept-") and (path := join(self._directory, name)) not in used:
                self._files.remove(path)

    def keep(self, number: int, path: str, pieces: Pieces) -> bool:
        """Take over the segment at `path`, unless the disk is full. The caller must sync the directory."""
        body = msgspec.msgpack.encode(sorted(pieces.items()))
        try:
            self._files.write_atomic(self.path(number, "index"), _checksum(body) + body)
        except OSError as error:
            if not is_full(error):
                raise
            return False
        self._note(number, self._files.byte_count(path), pieces)
        self._files.rename(path, self.path(number))
        return True

    def give_up(self, number: int) -> None:
        """Forget a segment. The caller must dispose of its file."""
        self.byte_count -= self.segments.pop(number).capacity
        self.unreadable.discard(number)
        with suppress(FileNotFoundError):
            self._files.remove(self.path(number, "index"))

    def _note(self, number: int, capacity: int, pieces: Pieces) -> None:
        last_indexes = {key: LogIndex(each[-1].last) for key, each in pieces.items()}
        self.segments[number] = KeptSegment(capacity, last_indexes)
        self.byte_count += capacity


def _checksum(body: bytes) -> bytes:
    return crc32c(body).to_bytes(4, "little")
