"""A backup as one stream of bytes, which is written and read in a single pass.

It holds `MAGIC`, the unfinished manifest, the files in the order of `Manifest.parts`, and the final manifest.
A manifest is stored like a file with the one row `[text]`. So a stream that was cut off anywhere is noticed.
"""

from collections.abc import Iterator
from itertools import islice
from typing import IO, Final

from msgspec.structs import replace

from kvstore.backup_format import blocks, manifest
from kvstore.backup_format.blocks import END_ROWS, Block, Sum
from kvstore.backup_format.manifest import BackupFile, Manifest
from kvstore.errors import Corrupt

MAGIC: Final = b"kvstore backup\n\x00"


def head(unfinished: Manifest) -> bytes:
    return MAGIC + tail(unfinished)


def tail(finished: Manifest) -> bytes:
    return blocks.pack([[manifest.encode(finished)]]) + blocks.pack(END_ROWS)


class Reader:
    """Read each of `manifest.parts` to its end, in order, and then call `finish`.

    Everything raises Corrupt if the stream is damaged, and Unsupported for another release's format."""

    def __init__(self, stream: IO[bytes]) -> None:
        self._stream = stream
        self._read: list[BackupFile] = []
        found = stream.read(len(MAGIC))
        if found != MAGIC:
            what = "is not a backup stream; if it is encrypted or compressed, undo that first"
            raise Corrupt(f"the input {what if found else 'is empty'}")
        self.manifest = _manifest_in(blocks.read_part(stream, "first manifest"), "first manifest")
        """The stream's first manifest, which has no sizes or checksums yet."""

    def blocks_of(self, part: BackupFile) -> Iterator[Block]:
        assert part == self.manifest.parts[len(self._read)], "a stream is read in order"
        found = Sum()
        for block in blocks.read_part(self._stream, part.file):
            found.add(block.packed, len(block.rows))
            yield block
        self._read.append(part.with_sum(found))

    def finish(self) -> Manifest:
        """Check all that was read against the final manifest, and return that."""
        finished = _manifest_in(blocks.read(self._stream, "last manifest"), "last manifest")
        bare = replace(finished, leases=self.manifest.leases, records=self.manifest.records)
        if finished.parts != self._read or replace(bare, shards=self.manifest.shards) != self.manifest:
            raise Corrupt("the stream's blocks are intact, but not those that its manifest describes")
        return finished


def _manifest_in(found: Iterator[Block], name: str) -> Manifest:
    match [block.rows for block in islice(found, 3)]:
        case [[[bytes(text)]], []]:
            return manifest.decode(text, name)
    raise Corrupt(f"{name}: intact, but not a manifest")
