"""The result of a read. It is not in `results`, so that a program that only reads starts faster."""

from dataclasses import dataclass, field

from kvstore.client import arguments


@arguments.not_a_plain_value("`value` or `text`")
@dataclass(frozen=True, slots=True)
class Item:
    """A key with its value and metadata. Items of the same write are equal, however and whenever they were
    read."""

    key: bytes
    value: bytes
    revision: int
    """The shard revision of the key's last write. `if_revision` is compared with this."""
    create_revision: int
    """The shard revision at which the key was created."""
    version: int
    """The number of writes since the key was created, starting at 1."""
    lease: str | None = None
    """The id of the lease that the key is attached to."""
    ttl_s: float | None = field(default=None, compare=False)
    """The seconds until the key expires. Set by gets, also in a batch or a transaction, and by scans with
    `with_ttl`; None in `prev`."""
    content_type: str | None = field(default=None, compare=False)
    """The media type that was stored with the value. If there is none, a get gives
    `application/octet-stream`, as HTTP does, and scans and `prev` give None."""
    staleness_s: float | None = field(default=None, compare=False)
    """For a read with `consistency="stale"`: the maximum age of the value, in seconds."""

    @property
    def text(self) -> str:
        """The value as UTF-8. Raises UnicodeDecodeError for other bytes."""
        return self.value.decode()
