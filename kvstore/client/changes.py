"""What a watch yields. Match on the class:

    async for change in kv.watch(prefix="cfg/"):
        match change:
            case Put(key, value):
                mirror[key] = value
            case Delete(key) | Expire(key):
                mirror.pop(key, None)
            case Resynced(items):
                mirror = {item.key: item.value for item in items}

Changes of one key come in their order, each once. Each has a position, from which another watch can go on.
"""

from dataclasses import dataclass

from kvstore.client.item import Item
from kvstore.client.results import Leader


@dataclass(frozen=True, slots=True)
class Put:
    """A key was written."""

    key: bytes
    value: bytes
    revision: int
    """The shard revision of this change."""
    pos: str
    """The position of this change. A watch with `from_=pos` resumes after it."""
    prev: Item | None = None
    """The key's previous item, if it existed and the watch has `prev=True`."""

    @property
    def text(self) -> str:
        """The value as UTF-8. Raises UnicodeDecodeError for other bytes."""
        return self.value.decode()


@dataclass(frozen=True, slots=True)
class Delete:
    """A key was deleted by a request, or because its lease was revoked."""

    key: bytes
    revision: int
    """The shard revision of this change."""
    pos: str
    """The position of this change. A watch with `from_=pos` resumes after it."""
    prev: Item | None = None
    """The key's last item, if the watch has `prev=True`."""


@dataclass(frozen=True, slots=True)
class Expire:
    """A key was deleted because its time to live ran out or its lease expired."""

    key: bytes
    revision: int
    """The shard revision of this change."""
    pos: str
    """The position of this change. A watch with `from_=pos` resumes after it."""
    prev: Item | None = None
    """The key's last item, if the watch has `prev=True`."""


@dataclass(frozen=True, slots=True)
class Resynced:
    """All watched items as of `pos`. Keys that are not listed do not exist. A watch yields this first if it
    starts with a snapshot, and later if changes that it has missed were compacted."""

    items: tuple[Item, ...]
    pos: str


@dataclass(frozen=True, slots=True)
class Progress:
    """No watched key has changed up to `pos`."""

    pos: str


Change = Put | Delete | Expire | Resynced | Progress


def elected(change: Change) -> Leader | None:
    """Return the leader of an election after a change of its key."""
    match change:
        case Put(_, value, revision):
            return Leader(value, revision)
        case Resynced(items) if items:
            return Leader(items[0].value, items[0].revision)
        case _:
            return None
