"""The results of calls: plain values that do not refer to a client."""

from __future__ import annotations

from dataclasses import dataclass

from kvstore.client.item import Item


@dataclass(frozen=True, slots=True)
class LeaseInfo:
    """The state of a lease in the store."""

    id: str
    ttl_s: float
    """The seconds for which each renewal extends the lease."""
    remaining_s: float
    keys: tuple[bytes, ...] = ()


@dataclass(frozen=True, slots=True)
class Leader:
    """The leader of an election."""

    value: bytes
    """The value that the leader passed to `elect`."""
    fence: int
    """Grows with every change of leader."""

    @property
    def text(self) -> str:
        return self.value.decode()


@dataclass(frozen=True, slots=True)
class PutResult:
    revision: int
    version: int
    created: bool
    prev: Item | None = None
    """The key's previous item, if it existed and the call had `prev=True`."""
    replayed: bool = False
    """True if an earlier attempt of this call had already been applied."""


@dataclass(frozen=True, slots=True)
class DeleteResult:
    deleted: int
    """The number of keys that were deleted."""
    revision: int | None
    prev: Item | None = None
    replayed: bool = False


@dataclass(frozen=True, slots=True)
class IncrResult:
    value: int
    revision: int
    replayed: bool = False
