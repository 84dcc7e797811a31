"""The results of calls: plain values that do not refer to a client."""

from dataclasses import dataclass

from kvstore.client import arguments
from kvstore.client.item import Item


@dataclass(frozen=True, slots=True)
class LeaseInfo:
    """The state of a lease in the store."""

    id: str
    """What `put` takes as `lease`."""
    ttl_s: float
    """The seconds for which each renewal extends the lease."""
    remaining_s: float
    """The seconds until it expires."""
    keys: tuple[bytes, ...] = ()
    """The keys that are attached to it, up to 1,000."""
    has_more_keys: bool = False
    """Whether `keys` is only a part of them."""


@dataclass(frozen=True, slots=True)
class LockHolder:
    """A holder of a lock or of a semaphore's permit, or the leader of an election."""

    value: bytes
    """Its name."""
    fence: int
    """What `Lock.free` takes."""
    held_s: float | None
    """The seconds for which it has held the lock; None if it has asked for it below feature level 9."""
    remaining_s: float
    """The seconds until the lock expires, unless it is renewed."""


@dataclass(frozen=True, slots=True)
class LockWaiter:
    """A caller that waits for a lock."""

    value: bytes
    """Its name."""
    waited_s: float | None
    """The seconds for which it has waited; None if it has asked for the lock below feature level 9."""


@dataclass(frozen=True, slots=True)
class LockInfo:
    """The state of a lock, a semaphore or an election in the store."""

    holders: tuple[LockHolder, ...]
    """Oldest first."""
    waiters: tuple[LockWaiter, ...]
    """In the order in which they will get the lock."""


@arguments.not_a_plain_value("`value` or `text`")
@dataclass(frozen=True, slots=True)
class Leader:
    """The leader of an election."""

    value: bytes
    """The value that the leader passed to `elect`."""
    fence: int
    """Grows with every change of leader."""

    @property
    def text(self) -> str:
        """The value as UTF-8. Raises UnicodeDecodeError for other bytes."""
        return self.value.decode()


@arguments.not_a_plain_value("`revision` or `created`")
@dataclass(frozen=True, slots=True)
class PutResult:
    """The result of `put`."""

    revision: int
    """The shard revision of this write."""
    version: int
    """The number of writes since the key was created, starting at 1."""
    created: bool
    """True if the key did not exist."""
    prev: Item | None = None
    """The key's previous item, if it existed and the call had `prev=True`."""
    replayed: bool = False
    """True if an earlier attempt of this call had already been applied."""


@arguments.not_a_plain_value("`deleted`")
@dataclass(frozen=True, slots=True)
class DeleteResult:
    """The result of `delete`. It is true if a key was deleted."""

    deleted: int
    """The number of keys that were deleted."""
    revision: int | None
    """The shard revision of this write."""
    prev: Item | None = None
    """The key's last item, if it existed and the call had `prev=True`."""
    replayed: bool = False
    """True if an earlier attempt of this call had already been applied."""

    def __bool__(self) -> bool:
        return self.deleted > 0


@arguments.not_a_plain_value("`value`")
@dataclass(frozen=True, slots=True)
class IncrResult:
    """The result of `incr`. In an `if` it raises TypeError: test its `value`."""

    value: int
    """The counter after the addition."""
    revision: int
    """The shard revision of this write."""
    replayed: bool = False
    """True if an earlier attempt of this call had already been applied."""

    def __bool__(self) -> bool:
        arguments.no_truth("the result of incr", "test its `value`")


@arguments.not_a_plain_value("`touched`")
@dataclass(frozen=True, slots=True)
class TouchResult:
    """The result of `touch`. It is true in an `if` when the key existed."""

    touched: bool
    """False if the key does not exist."""
    revision: int | None
    """The key's new revision; None if it does not exist."""
    replayed: bool = False
    """True if an earlier attempt of this call had already been applied."""

    def __bool__(self) -> bool:
        return self.touched
