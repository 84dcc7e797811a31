"""The rows of a backup and of the change stream. They travel as lists: `KeyRow(*row)` names the fields."""

from typing import Final

import msgspec

from kvstore.backup_format.blocks import Row
from kvstore.reserved import ETCD_KEYS, REDIS_KEYS

VERSIONS_FORMAT: Final = 3
"""The format in which the HTTP API's keys have their versions."""


class KeyRow(msgspec.Struct, frozen=True, array_like=True, gc=False):
    key: bytes
    value: bytes | None
    """None in the change stream if the key was deleted."""
    content_type: str | None = None
    lease: bytes | None = None
    due_ms: int | None = None
    """When the key expires, by the clock of its shard. None if it has no time to live."""
    revision: int = 0
    create_revision: int = 0
    version: int = 0
    """`revision`, `create_revision` and `version` are 0 unless `has_numbers` is true for the key. The row of
    a deleted key has at most `revision`."""

    def packed(self) -> Row:
        """Returns the row as a list. Unused fields at its end are left out, since earlier formats lack
        them."""
        fields = list(msgspec.structs.astuple(self))
        return fields if self.revision else fields[: 2 if self.value is None else 5]

    @property
    def byte_count(self) -> int:
        return len(self.key) + len(self.value or b"")

    @property
    def is_of_etcd(self) -> bool:
        """Whether the key belongs to the etcd port. Its prefix alone does not prove that, because users could
        write such keys before the prefix was reserved."""
        return self.revision > 0 and self.key.startswith(ETCD_KEYS)


class LeaseRow(msgspec.Struct, frozen=True, array_like=True, gc=False):
    lease_id: bytes
    ttl_ms: int
    owner: bytes | None = None

    def packed(self) -> Row:
        return [self.lease_id, self.ttl_ms, *([self.owner] if self.owner else [])]


def has_numbers(key: bytes, backup_format: int) -> bool:
    """Whether a backup of this format stores the key's revision, create revision and version. They are never
    stored for Redis keys, because Redis clients cannot see these numbers."""
    if backup_format >= VERSIONS_FORMAT:
        return not key.startswith(REDIS_KEYS)
    return backup_format == 2 and key.startswith(ETCD_KEYS)
