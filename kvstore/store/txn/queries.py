"""The queries by which transactions stay out of the log (`node/txn/unlogged.py`)."""

from collections.abc import Collection, Iterable
from typing import TYPE_CHECKING

from kvstore import levels
from kvstore.spans import Span, Spans
from kvstore.store.format import records
from kvstore.store.format.keys import HEAD
from kvstore.store.kv import history
from kvstore.store.ops import Packed
from kvstore.store.queries import HeadOf, Query, Unsigned, registered
from kvstore.store.request_identity import RequestIdentity
from kvstore.store.results import Fields
from kvstore.store.txn.apply import READ_BYTES_MAX
from kvstore.store.txn.ranges import count_for_query, has_same_keys

if TYPE_CHECKING:
    from kvstore.store.machine import Machine


class KeysRead(Fields):
    items: list[Packed | None]
    """The `Item` of each key of `whole` and then of `bare`, or None if it is absent."""
    revision: int
    is_unchanged: bool
    """After the revision `since`, no key was written or deleted, and none has come or gone in a range."""
    counts: list[int]
    """The number of keys in each range, up to its maximum."""


@registered
class ReadKeys(Query[KeysRead | None], frozen=True, tag="txn_keys"):
    """Reads one shard's keys of a transaction. Answers None if the transaction must use the log."""

    LEVEL = levels.UNLOGGED_TXNS
    READS_KEYS = True
    whole: list[bytes]
    bare: list[bytes]
    """The keys whose values are not needed."""
    since: Unsigned | None
    """None stands for the newest revision."""
    ranges: list[tuple[list[Span], Unsigned]] = []
    """The spans of each range, and the count at which to stop."""

    def answer_in(self, machine: Machine, head_of: HeadOf) -> KeysRead | None:
        # A mirror takes no locks, so a standby could show half a transaction.
        if machine.is_read_only:
            return None
        items: list[Packed | None] = []
        byte_count, is_unchanged = 0, True
        for keys, has_values in ((self.whole, True), (self.bare, False)):
            for key in keys:
                head = head_of(HEAD + key)
                byte_count += records.whole_bytes(head) if has_values else 0
                if byte_count > READ_BYTES_MAX:
                    return None
                items.append(None if head is None else _item(machine, head, has_value=has_values))
                is_unchanged = is_unchanged and _is_unchanged(machine, key, head, self.since)
        counts: list[int] | None = []
        if self.ranges:
            counts = count_for_query(machine, self.ranges)
            is_unchanged = is_unchanged and _has_same_keys(machine, self._spans, self.since)
        return None if counts is None else KeysRead(items, machine.revision, is_unchanged, counts)

    def conflicting_keys(self, locked: Collection[bytes]) -> Iterable[bytes]:
        return (*self.whole, *self.bare, *(self._spans.among(locked) if self.ranges else ()))

    @property
    def _spans(self) -> Spans:
        return Spans(span for spans, _ in self.ranges for span in spans)


def _item(machine: Machine, head: bytes, *, has_value: bool) -> Packed:
    if has_value:
        return records.item(head, machine.engine)
    _, *others = records.item(head, records.NO_VALUES)
    return [None, *others]


def _is_unchanged(machine: Machine, key: bytes, head: bytes | None, since: int | None) -> bool:
    if since is None or since == machine.revision:
        return True
    # A recovery or a restore compacts all revisions of the history that it replaces.
    if not machine.compacted <= since < machine.revision:
        return False
    if head is not None:
        return _revision_of(head) <= since
    # An absent key may have come and gone.
    deleted_at = history.deleted_at(machine.engine, machine.meta, key) or 0
    return deleted_at <= since and not machine.transient.may_have_existed(key, since)


def _has_same_keys(machine: Machine, spans: Spans, since: int | None) -> bool:
    if since is None or since == machine.revision:
        return True
    return machine.compacted <= since < machine.revision and has_same_keys(machine, spans, since)


@registered
class Overtaken(Query[list[bytes]], frozen=True, tag="txn_overtaken"):
    """Lists the keys that are not at their wanted revision, although the shard has reached that revision.
    Unless it is 0, which stands for an absent key, they will never be at it again."""

    LEVEL = levels.UNLOGGED_TXNS
    READS_KEYS = True
    wanted: list[tuple[bytes, Unsigned]]
    identity: RequestIdentity | None
    """No key is listed if this request may have been applied, since it may have changed them itself."""

    def answer_in(self, machine: Machine, head_of: HeadOf) -> list[bytes]:
        if machine.is_read_only:
            return []
        reached = machine.revision
        found = [key for key, wanted in self.wanted if reached >= wanted != _revision_of(head_of(HEAD + key))]
        return [] if found and self.identity and machine.may_have_applied(self.identity) else found

    def conflicting_keys(self, locked: Collection[bytes]) -> Iterable[bytes]:
        return (key for key, _ in self.wanted)


def _revision_of(head: bytes | None) -> int:
    return 0 if head is None else records.unpack_head(head)[1]
