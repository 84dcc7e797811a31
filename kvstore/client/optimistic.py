"""What an optimistic transaction has read, and the writes that it holds back. It commits these on the
condition that its reads still hold."""

from __future__ import annotations  # noqa: TID253 - signatures name types that are not imported

from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from kvstore.base.encoding.api import plain
from kvstore.client import arguments, increments, op
from kvstore.client.item import Item
from kvstore.client.op import Operation
from kvstore.client.transport import codec
from kvstore.errors import Conflict, KvError, NotANumber, OutOfRange, naming

if TYPE_CHECKING:
    from kvstore.client.arguments import Duration
    from kvstore.client.base.job import BaseJob
    from kvstore.client.base.queue import BaseQueue
    from kvstore.client.compares import Compare
    from kvstore.client.namespace import Namespace
    from kvstore.client.transactions import Committed
    from kvstore.client.txn_range import TxnRange

_CHANGED = "what the transaction has read has changed meanwhile"
_RANGE_CHANGED = "keys have come or gone in a range that the transaction has read. Its start"


class OptimisticTxn:
    """The reads and buffered writes of a transaction, by their stored keys."""

    _namespace: Namespace | None = None

    def __init__(self) -> None:
        self._reads: dict[bytes, Item | None] = {}
        self._conditions: dict[Compare, TxnRange] = {}
        """What the reads of ranges rest on, besides their rows."""
        self._incrs: dict[bytes, list[increments.Incr]] = {}
        """The buffered incrs that apply to a key's stored value, even if a put or a delete has followed."""
        self._writes: dict[object, Operation[Any]] = {}
        """What the next commit sends. A later write of the same key or job replaces the earlier one."""
        self._applied: dict[bytes, Item | None] = {}
        """The keys that this transaction's earlier commits have written, each with its new item, or None if
        it was deleted."""
        self._has_applied = self._has_tried = False
        self._end: str | None = None
        """How the transaction has ended, for error messages. None while it is open."""
        self.committed: Committed | None = None
        """The result of the last commit. None before the commit, or if there was nothing to commit."""

    def put(
        self,
        key: str | bytes,
        value: str | bytes,
        *,
        ttl: Duration | None = None,
        lease: str | None = None,
        content_type: str | None = None,
    ) -> None:
        """Write the key when the transaction commits. If `lease` has ended by then, the commit raises
        LeaseNotFound and writes nothing."""
        self._write(op.put(key, value, ttl=ttl, lease=lease, content_type=content_type))

    def delete(self, key: str | bytes) -> None:
        """Delete the key when the transaction commits."""
        self._write(op.delete(key))

    def incr(
        self,
        key: str | bytes,
        by: int = 1,
        *,
        min: int | None = None,
        max: int | None = None,
        ttl: Duration | None = None,
    ) -> None:
        """Add `by` to the key's integer when the transaction commits, as `Client.incr` does. The key is not
        read, so other clients' changes of it cause no conflict. If it has no integer, or the sum would leave
        its bounds, the commit raises NotANumber or OutOfRange and writes nothing. Where the transaction
        knows the value, this call or a read of the key raises that."""
        self._check_open()
        incr, stored = op.incr(key, by, min=min, max=max, ttl=ttl), self._stored(key)
        fields, earlier = incr.fields, self._writes.get(stored)
        with self._naming(stored):
            if earlier is None or earlier.name == "incr":
                incr.fields = fields if earlier is None else increments.joined(earlier.fields, fields)
                self._write(incr)
                self._incrs.setdefault(stored, []).append(fields)
            elif earlier.name == "delete":
                self.put(key, increments.added(b"0", fields), ttl=ttl)
            else:
                earlier.fields["value"] = increments.added(earlier.fields["value"], fields)

    def enqueue(self, queue: BaseQueue[Any] | str, value: str | bytes, *, delay: Duration = 0) -> None:
        """Put an item into a work queue when the transaction commits. `queue` is a queue of the same cluster,
        or its name."""
        self._write(op.enqueue(queue, value, delay=delay), object())

    def ack(self, job: BaseJob[Any]) -> None:
        """Acknowledge a job when the transaction commits. If it is no longer held by then, the commit raises
        ItemLost and writes nothing, and `transact` does not run again."""
        self._write(op.ack(job), job)

    def _write(self, operation: Operation[Any], subject: object = None) -> None:
        self._check_open()
        if self._namespace is not None:
            operation = self._namespace.operation(operation)
        self._writes[subject or operation.key] = operation
        self._has_tried = False

    def _check_open(self) -> None:
        if self._end is not None:
            raise RuntimeError(f"the transaction {self._end}: begin another with txn() or transact()")

    def _stored(self, key: str | bytes) -> bytes:
        return codec.key_bytes(key) if self._namespace is None else self._namespace.key(key)

    def _known(self, key: bytes) -> tuple[Item | None] | None:
        """Return `(item,)` if the transaction has read or written the key, else None. A buffered write has
        revision and version 0."""
        written = self._writes.get(key)
        if written is not None and written.name != "incr":
            if written.name == "delete":
                return (None,)
            return (_item_of(written, 0, 0),)
        if not self._has_read(key):
            return None
        item = self._reads[key]
        if written is not None:
            item = item or _created_by(written)
            item = replace(item, value=self._added(key, item.value), revision=0, create_revision=0, version=0)
        return (item,)

    def _has_read(self, key: bytes) -> bool:
        if key in self._applied:
            self._remember(key, self._applied[key])
        return key in self._reads

    def _unknown(self, keys: Sequence[bytes]) -> list[bytes]:
        return [key for key in dict.fromkeys(keys) if self._known(key) is None]

    def _remember(self, key: bytes, item: Item | None) -> None:
        self._reads[key] = item

    def _added(self, key: bytes, value: bytes) -> bytes:
        """Return what the buffered incrs of the key make of this stored value."""
        with self._naming(key):
            return increments.added(value, *self._incrs[key])

    def _written_in(self, keys: TxnRange) -> dict[bytes, str]:
        """Return the name of each buffered write in the range, by its key."""
        stored = (key for key in [*self._writes] if isinstance(key, bytes))
        return {key: self._writes[key].name for key in keys.spans.among(stored)}

    def _with_range_names(self, keys: Collection[object]) -> list[Any]:
        """Return the keys, behind the names of the ranges that were read and have any of them."""
        stored = [key for key in keys if isinstance(key, bytes)]
        ranges = self._conditions.items()
        names = [each.name for held, each in ranges if held.key in keys or each.spans.among(stored)]
        return [*dict.fromkeys((*names, *keys))]

    def _conflict(self, failed: Sequence[bytes]) -> Conflict:
        if not failed and (len(self._reads) != 1 or self._conditions):
            return Conflict(_CHANGED)
        key = next(iter(failed or self._reads))
        return self._named(Conflict(_CHANGED if key in self._reads else _RANGE_CHANGED), key)

    @contextmanager
    def _naming(self, key: bytes) -> Iterator[None]:
        try:
            yield
        except (NotANumber, OutOfRange) as error:
            raise self._named(error, key) from None

    def _named[E: KvError](self, error: E, stored: bytes) -> E:
        own = None if self._namespace is None else self._namespace.own(stored)
        key = stored if own is None else own
        naming(error, key).fields["key"] = plain(key)
        return error

    def _settle(self, committed: Committed) -> None:
        """Note the result of a commit that has succeeded."""
        writes, self._writes = self._writes, {}
        self._incrs, self._conditions = {}, {}
        self._has_applied |= bool(writes)
        for (key, written), result in zip(writes.items(), committed.results, strict=True):
            if isinstance(key, bytes):
                item = None
                if written.name == "put":
                    item = _item_of(written, result.revision, result.version)
                elif written.name == "incr":
                    if not self._has_read(key):
                        continue  # Its TTL, lease and type are unknown, so a later read asks the store.
                    item = self._reads[key] or _created_by(written)
                    value, version = b"%d" % result.value, item.version + 1
                    item = replace(item, value=value, revision=result.revision, version=version)
                self._applied[key] = item
                if key in self._reads:  # the next commit must not conflict with this one
                    self._remember(key, item)


def _item_of(put: Operation[Any], revision: int, version: int) -> Item:
    """Return what a transaction shows of its own put."""
    fields = put.fields
    content_type = fields.get("content_type", codec.OCTETS)
    return Item(
        put.key, fields["value"], revision, 0, version, fields.get("lease"), _ttl_s(put), content_type
    )


def _created_by(incr: Operation[Any]) -> Item:
    """Return what an absent key counts as for this incr."""
    return Item(incr.key, b"0", 0, 0, 0, ttl_s=_ttl_s(incr), content_type=codec.OCTETS)


def _ttl_s(write: Operation[Any]) -> float | None:
    return arguments.seconds(write.fields["ttl"], "ttl") if "ttl" in write.fields else None
