"""A change as watches receive it, and the two interfaces by which a watch sends changes to its client."""

from collections.abc import Callable, Hashable, Iterable, Sequence
from typing import Any, Protocol

import msgspec

from kvstore.errors import KvError
from kvstore.node.watch.positions import At, before
from kvstore.store.kv.ops import Item
from kvstore.store.kv.queries import ChangeRow
from kvstore.types import ShardId


class Event(msgspec.Struct, eq=False):
    """One change of one key. All watches of this node that receive the change share this object."""

    shard: ShardId
    revision: int
    kind: int
    """The kind of change, with the codes of `ChangeRow`: a put, a delete or an expiry."""
    key: bytes
    item: Item | None
    """The version that was written, or None for a deletion."""
    prev: Item | None
    """The version that was replaced. It is read only if some watch wants it."""
    at: At
    after: At
    """The position at which a watch resumes once it has received this event."""
    encoded: dict[object, bytes] = {}
    """A cache, so that the event is encoded once for many watches."""

    @classmethod
    def of(cls, shard: ShardId, row: ChangeRow) -> Event:
        at = before(row.revision, row.before)
        after = at + 1 if row.after else before(row.revision + 1)
        item, prev = row.item and Item(*row.item), row.prev and Item(*row.prev)
        return cls(shard, row.revision, row.kind, row.key, item or None, prev or None, at, after)


def bytes_of(events: Sequence[Event], overhead_bytes: int = 0) -> int:
    """The size of the keys and values, plus `overhead_bytes` for each event."""
    values = (item.value or b"" for each in events for item in (each.item, each.prev) if item)
    return sum(overhead_bytes + len(each.key) for each in events) + sum(map(len, values))


class Events(list[Event]):
    """The events that many watches get together, in order. They must not be changed."""

    __slots__ = ("_results",)

    def __init__(self, events: Iterable[Event] = ()) -> None:
        self.extend(events)
        self._results: dict[Hashable, Any] = {}

    def shared[T](self, name: Hashable, make: Callable[..., T], *arguments: Any) -> T:
        """Call `make` only for the first watch. `name` must hold all else that its result depends on."""
        result: T | None = self._results.get(name)
        if result is None:
            result = self._results[name] = make(*arguments)
        return result


class Encoding(Protocol):
    wants_prev: bool

    def change(self, event: Event, position: str) -> bytes: ...

    def notice(self, kind: str, position: str, **fields: Any) -> bytes:
        """Encode a line that is not a change. `kind` is `start`, `progress`, `compacted` or `end`."""

    def error(self, error: KvError, position: str) -> bytes: ...


class Stream(Protocol):
    @property
    def is_open(self) -> bool: ...

    def write(self, piece: bytes) -> bool:
        """Send `piece`. Return False if the buffer is now full or the client has disconnected."""

    def on_drain(self, callback: Callable[[], None]) -> None:
        """Call back once, when writing may continue or the caller has disconnected."""

    def end(self) -> None: ...
