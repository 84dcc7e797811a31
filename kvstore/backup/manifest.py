"""What belongs to a backup: JSON that people can read, of which no byte can change unnoticed."""

from __future__ import annotations

import hashlib
from typing import Annotated, Final

import msgspec

from kvstore.errors import Corrupt, Unsupported

FORMAT: Final = 1
MANIFEST: Final = "manifest.json"
UNFINISHED: Final = "unfinished.json"
"""The same of a backup that is being made, with files that are not summed up yet."""
LEASES: Final = "leases"
RECORDS: Final = "records"
"""Of the meta shard, as far as they belong to the store and not to its nodes: `[key, value]`."""


class Part(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A file, and what must be in it."""

    file: Annotated[str, msgspec.Meta(pattern=r"\A[a-z0-9-]{1,64}\Z")]
    rows: int = 0
    bytes: int = 0
    sha256: str = ""


class ShardPart(Part, frozen=True, forbid_unknown_fields=True, kw_only=True):
    shard: int
    revision: int
    """The shard as it was at this revision, and when its clock was `clock_ms`."""
    clock_ms: int


class Manifest(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    format: int
    release: str
    """That wrote it."""
    cluster: str
    cluster_id: str
    created: str
    """When the revisions were named: ISO 8601, UTC."""
    leases: Part
    records: Part
    shards: Annotated[list[ShardPart], msgspec.Meta(min_length=1)]

    @property
    def parts(self) -> list[Part]:
        return [self.leases, self.records, *self.shards]

    @property
    def keys(self) -> int:
        return sum(part.rows for part in self.shards)

    @property
    def bytes(self) -> int:
        return sum(part.bytes for part in self.parts)


class _Format(msgspec.Struct):
    format: int


def encode(manifest: Manifest) -> bytes:
    """The JSON, and in a line behind it its SHA-256."""
    text = msgspec.json.format(msgspec.json.encode(manifest), indent=2)
    return text + b"\n" + hashlib.sha256(text).hexdigest().encode() + b"\n"


def decode(content: bytes, name: str) -> Manifest:
    """Raises: Corrupt; Unsupported, if a later release wrote it."""
    text, _, checksum = content.removesuffix(b"\n").rpartition(b"\n")
    if not content.endswith(b"\n") or hashlib.sha256(text).hexdigest().encode() != checksum:
        raise Corrupt(f"{name}: damaged: its last line is not the SHA-256 of the others")
    try:
        written = msgspec.json.decode(text, type=_Format).format
        if written != FORMAT:
            raise Unsupported(f"{name}: has format {written}; this release reads {FORMAT}")
        return msgspec.json.decode(text, type=Manifest)
    except RecursionError:
        raise Corrupt(f"{name}: nested too deeply") from None
    except (msgspec.MsgspecError, UnicodeDecodeError) as error:
        raise Corrupt(f"{name}: {error}") from None
