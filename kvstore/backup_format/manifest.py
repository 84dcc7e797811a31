"""The manifest lists the files of a backup. It is readable JSON, protected by a checksum."""

import hashlib
from typing import Annotated, Final, Self

import msgspec

from kvstore.backup_format.blocks import Sum
from kvstore.errors import Corrupt, Unsupported

FORMAT: Final = 3
"""The newest format. Format 2 adds the keys of etcd and Redis, and format 3 the versions of other keys."""
MANIFEST: Final = "manifest.json"
UNFINISHED: Final = "unfinished.json"
"""The manifest of a backup in progress. Its files have no sizes or checksums yet."""
LEASES: Final = "leases"
RECORDS: Final = "records"
"""The file with the meta shard's records, except those that describe the cluster's nodes."""


class BackupFile(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A file of the backup, with its expected row count, size and checksum."""

    file: Annotated[str, msgspec.Meta(pattern=r"\A[a-z0-9-]{1,64}\Z")]
    rows: int = 0
    bytes: int = 0
    sha256: str = ""

    def with_sum(self, found: Sum) -> Self:
        return msgspec.structs.replace(self, rows=found.rows, bytes=found.bytes, sha256=found.sha256)


class ShardFile(BackupFile, frozen=True, forbid_unknown_fields=True, kw_only=True):
    shard: int
    revision: int
    """The revision at which the shard was read. `clock_ms` is the shard's replicated clock at that moment."""
    clock_ms: int


class Manifest(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    format: int
    release: str
    """The release that wrote the backup."""
    cluster: str
    cluster_id: str
    created: str
    """When the shards' revisions were chosen: ISO 8601, UTC."""
    leases: BackupFile
    records: BackupFile
    shards: Annotated[list[ShardFile], msgspec.Meta(min_length=1)]
    missing: list[int | str] = []
    """The shards that a partial backup lacks: numbers, or "meta"."""
    timelines: dict[int, int] = {}
    """The id of each shard's history (`store/stream/timelines.py`). Only the manifest of an unfinished
    backup has it."""

    @property
    def parts(self) -> list[BackupFile]:
        return [self.leases, self.records, *self.shards]

    @property
    def keys(self) -> int:
        return sum(part.rows for part in self.shards)

    @property
    def bytes(self) -> int:
        return sum(part.bytes for part in self.parts)


class _Format(msgspec.Struct):
    format: int


def encode(manifest: Manifest, *, with_timelines: bool = False) -> bytes:
    """Return the JSON, followed by a line with its SHA-256."""
    stored = manifest if with_timelines else msgspec.structs.replace(manifest, timelines={})
    text = msgspec.json.format(msgspec.json.encode(stored), indent=2)
    return text + b"\n" + hashlib.sha256(text).hexdigest().encode() + b"\n"


def decode(content: bytes, name: str) -> Manifest:
    """Verify and parse a manifest. Raises: Corrupt; Unsupported, if it has another release's format."""
    text, _, checksum = content.removesuffix(b"\n").rpartition(b"\n")
    if not content.endswith(b"\n") or hashlib.sha256(text).hexdigest().encode() != checksum:
        raise Corrupt(f"{name}: damaged: its last line is not the SHA-256 of the others")
    try:
        written = msgspec.json.decode(text, type=_Format).format
        if not 1 <= written <= FORMAT:
            raise Unsupported(f"{name}: has format {written}; this release reads 1 to {FORMAT}")
        return msgspec.json.decode(text, type=Manifest)
    except RecursionError:
        raise Corrupt(f"{name}: nested too deeply") from None
    except (msgspec.MsgspecError, UnicodeDecodeError) as error:
        raise Corrupt(f"{name}: {error}") from None
