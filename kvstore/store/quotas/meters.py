"""Keeps an exact count of the bytes and keys under each quota's prefix in one tablet, in memory.

A meter scans its prefix once, page by page, and adds every later change of the keys that it has already
scanned. Nothing is stored, so ops write the same bytes with and without quotas, and a tablet that was opened,
copied or split simply counts again.
"""

from collections.abc import Mapping

from kvstore.store.engine.interface import Engine
from kvstore.store.format import keys
from kvstore.store.quotas.use import NOTHING, Use, covered_by, growth_of, page_of, use_of_head
from kvstore.store.slices import BYTES_PER_WORK, RECORD_WORK, Steps
from kvstore.store.txn.intents import Intents, Prepared, decode_record
from kvstore.store.txn.ops import puts_of
from kvstore.store.write_batch import WriteBatch


class _Meter:
    def __init__(self) -> None:
        self.use = NOTHING
        self.rest: bytes | None = b""
        """The keys from this one on are not counted yet. None once all are."""


class Meters:
    def __init__(self, engine: Engine) -> None:
        self.prefixes: tuple[bytes, ...] = ()
        self._engine = engine
        self._meters: dict[bytes, _Meter] = {}
        self._changes: list[tuple[bytes, Use]] = []
        self._noted: tuple[int, tuple[bytes, ...]] = (0, ())
        """Says what `_changes` belongs to: the log index of its batch, and the prefixes that had meters at
        that time."""
        self._prepared: dict[bytes, Mapping[bytes, Use]] = {}
        """What each prepared transaction may add, by its id."""

    def keep(self, prefixes: tuple[bytes, ...]) -> None:
        if prefixes != self.prefixes:
            self.prefixes, self._prepared = prefixes, {}
            self._meters = {prefix: self._meters.get(prefix) or _Meter() for prefix in prefixes}

    def use_of(self, prefix: bytes, intents: Intents) -> Use | None:
        """Returns the bytes and keys under the prefix, including what prepared transactions may add. Returns
        None until the prefix is counted."""
        meter = self._meters.get(prefix)
        if meter is None or meter.rest is not None:
            return None
        if not intents.prepared_count:
            return meter.use
        self._prepared = {
            txid: self._prepared[txid] if txid in self._prepared else self._growth_of(txid)
            for txid, pending in intents.pending.items()
            if not pending.is_committed
        }
        return sum((each.get(prefix, NOTHING) for each in self._prepared.values()), meter.use)

    def _growth_of(self, txid: bytes) -> Mapping[bytes, Use]:
        record = decode_record(self._engine.get(keys.TXN + txid) or b"")
        assert isinstance(record, Prepared), "a transaction that is not decided is prepared"
        return growth_of(puts_of(record.then, record.otherwise), self.prefixes, self._engine.get)

    def count_page(self) -> bool:
        """Counts one more page of keys. Returns False if nothing was left to count. Raises: Fatal if the
        tablet fails."""
        for prefix, meter in self._meters.items():
            if meter.rest is not None:
                rows, meter.rest = page_of(self._engine, covered_by(prefix), meter.rest)
                meter.use = sum((use for _, use in rows), meter.use)
                return True
        return False

    def note(self, batch: WriteBatch) -> Steps[None]:
        """Works out how a finished batch changes the use. Call this before the engine writes it, while the
        old values can still be read."""
        prefixes, changes = self.prefixes, []
        wanted = tuple(keys.HEAD + each for prefix in prefixes for each in covered_by(prefix))
        for record_key in [each for each in batch.pending if each.startswith(wanted)]:
            key, old = record_key[1:], self._engine.get(record_key)
            changes.append((key, use_of_head(key, batch.pending[record_key]) - use_of_head(key, old)))
            if batch.spend(RECORD_WORK + len(old or b"") // BYTES_PER_WORK):
                yield
        self._changes, self._noted = changes, (batch.meta.applied, prefixes)

    def settle(self, batch: WriteBatch) -> None:
        """Adds the changes that `note` found to the meters. Call this once the engine has written the
        batch."""
        (applied, noted), changes = self._noted, self._changes
        self._changes, self._noted = [], (0, ())
        for prefix, meter in self._meters.items():
            if applied != batch.meta.applied or prefix not in noted:
                # This meter was created after `note` began, so it may have missed changes. It must count
                # again.
                self._meters[prefix] = _Meter()
                continue
            rest, covered = meter.rest, covered_by(prefix)
            own = [use for key, use in changes if key.startswith(covered) and (rest is None or key < rest)]
            meter.use += Use(sum([use.bytes for use in own]), sum([use.keys for use in own]))
