"""The rows of a backup and of the change stream. They travel as lists: `KeyRow(*row)` names the fields."""

from __future__ import annotations

from typing import Final

import msgspec

from kvstore.core.backup.blocks import Row
from kvstore.reserved import ETCD_KEYS, REDIS

VERSIONS_FORMAT: Final = 3
"""The format in which the HTTP API's keys have their versions. It needs `levels.BACKUP_VERSIONS`."""


class KeyRow(msgspec.Struct, frozen=True, array_like=True, gc=False):
    key: bytes
    value: bytes | None
    """None in the change stream if the key was deleted."""
    content_type: str | None = None
    lease: bytes | None = None
    due_ms: int | None = None
    """By the clock of the key's shard."""
    revision: int = 0
    create_revision: int = 0
    version: int = 0
    """These three are 0 unless the key `has_numbers`. A deletion has at most its revision."""

    def packed(self) -> Row:
        """Leaves out the fields that earlier formats lack, if they are unused."""
        fields = list(msgspec.structs.astuple(self))
        return fields if self.revision else fields[: 2 if self.value is None else 5]

    @property
    def byte_count(self) -> int:
        return len(self.key) + len(self.value or b"")

    @property
    def is_of_etcd(self) -> bool:
        """The prefix alone does not tell: before it was reserved, any key could have it."""
        return self.revision > 0 and self.key.startswith(ETCD_KEYS)


class LeaseRow(msgspec.Struct, frozen=True, array_like=True, gc=False):
    lease_id: bytes
    ttl_ms: int
    owner: bytes | None = None

    def packed(self) -> Row:
        return [self.lease_id, self.ttl_ms, *([self.owner] if self.owner else [])]


def has_numbers(key: bytes, backup_format: int) -> bool:
    """Whether the key's row has its revision, create revision and version. Redis' clients see none."""
    if backup_format >= VERSIONS_FORMAT:
        return not key.startswith(REDIS)
    return backup_format == 2 and key.startswith(ETCD_KEYS)
