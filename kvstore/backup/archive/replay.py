"""Builds one moment of an archive by applying its changes to a full backup. The result reads like a
backup."""

from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from datetime import datetime
from functools import partial
from itertools import chain, starmap
from pathlib import Path
from sqlite3 import Connection
from typing import Final

import msgspec
from msgspec.structs import replace

from kvstore.backup import scratch
from kvstore.backup.archive import moments
from kvstore.backup.archive.catalog import Catalog, Restorable
from kvstore.backup.archive.layout import ChangeFile
from kvstore.backup.clocks import measure_skew_ms, skew_text
from kvstore.backup.errors import CheckFailed, checked
from kvstore.backup.events import OnEvent, Trouble
from kvstore.backup.full import files, holds
from kvstore.backup.full.sources import OnBlock, Source, no_progress
from kvstore.backup_format.blocks import Row
from kvstore.backup_format.changes import Cut, Item, Keys, Leases, Position, Records
from kvstore.backup_format.manifest import LEASES, RECORDS, BackupFile, Manifest, ShardFile
from kvstore.backup_format.rows import KeyRow, LeaseRow
from kvstore.client.blocking.driver import Driver
from kvstore.errors import Corrupt, NotFound, Unsupported
from kvstore.store.queues.layout import encoded, hold_in

BLOCK_ROWS: Final = 500
BLOCK_BYTES: Final = 1 << 20
SCHEMA: Final = """
    CREATE TABLE changed (key BLOB PRIMARY KEY, row BLOB);
    CREATE TABLE leases (id BLOB PRIMARY KEY, row BLOB) WITHOUT ROWID;
"""
"""`changed` has the last row of each key that has changed since the full backup; NULL if it was deleted."""
_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(Row).decode


@contextmanager
def opened(
    directory: Path, time_ms: int | None, report: OnEvent, prefixes: tuple[bytes, ...] = (b"",)
) -> Iterator[Moment]:
    """Opens the archive at its last cut (consistent state) at or before `time_ms`, or at its newest cut if
    that is None. Only the keys below `prefixes` are included. When the block begins, all files that the cut
    needs have been read and found intact. Raises BackupError."""
    suspects = frozenset[Path]()
    told = set[str]()
    while True:
        catalog = checked(partial(Catalog, directory, suspects=suspects))
        catalog.require_moments()
        for problem in (each for each in catalog.problems if each not in told):
            report(Trouble(problem))
        told.update(catalog.problems)
        found, until_ms = _choose(catalog, time_ms, report)
        with holds.held(found.full.path), scratch.database(SCHEMA) as tables:
            moment = Moment(tables, found, catalog.manifests[found.full], prefixes)
            try:
                moment.replay(until_ms)
            except (Corrupt, Unsupported) as error:
                if moment.reading <= suspects:
                    raise CheckFailed(str(error)) from error
                # Check these files in full and choose again: an older full backup, or a cut before the
                # damage, may still be usable.
                suspects |= moment.reading
                continue
            if skew_ms := moment.cut.skew_ms:
                true = moments.text_of(moment.cut.time_ms - skew_ms)
                report(
                    Trouble(f"the follower's clock was {skew_text(skew_ms)}, by which this moment is {true}")
                )
            yield moment
            return


def local_time_s(source: Source, driver: Driver, report: OnEvent) -> float:
    """Returns the Unix time of a backup or moment, converted to this machine's clock. It asks the cluster how
    far the clocks differ. A backup knows only its second. The end of that counts, so that no key which is
    restored expires early."""
    created_s = datetime.fromisoformat(source.manifest.created).timestamp()
    cluster_s = created_s - source.cut.skew_ms / 1000 if isinstance(source, Moment) else created_s + 1
    return cluster_s + measure_skew_ms(driver, report) / 1000


def _choose(catalog: Catalog, time_ms: int | None, report: OnEvent) -> tuple[Restorable, int]:
    if time_ms is None:
        return catalog.runs[-1][-1], catalog.runs[-1][-1].span.last_ms
    try:
        first, *others = moments.spans_for(catalog.spans, time_ms)
    except NotFound as error:
        step = f"see all moments: kvctl backup inspect {catalog.directory}"
        raise CheckFailed(error.detail, step) from None
    if others:
        report(
            Trouble(
                "the follower's clock stepped back, and showed this time more than once: taking the first"
            )
        )
    found = [each for each in catalog.runs[first] if each.span.first_ms <= time_ms][-1]
    return found, min(time_ms, found.span.last_ms)


class Moment:
    """The data of an archive at one cut. Once `replay` has returned, it is a `Source` that looks like the
    backup of a single shard, with all deadlines converted to that shard's clock."""

    cut: Cut
    manifest: Manifest

    def __init__(
        self, tables: Connection, found: Restorable, base: Manifest, prefixes: tuple[bytes, ...]
    ) -> None:
        self._tables = tables
        self._found = found
        self._base = base
        self._prefixes = prefixes
        self._records: list[Row] = []
        self.reading = frozenset({found.full.path})
        """The paths that `replay` is reading. If it fails, the damage is in one of them."""

    def replay(self, until_ms: int) -> None:
        """Applies the changes up to the last cut at or before `until_ms`, and sets `cut` and `manifest`.
        Raises Corrupt."""
        for rows in self._base_rows(self._base.leases):
            self._apply(Leases(rows))
        self._records = list(chain.from_iterable(self._base_rows(self._base.records)))
        self.cut = self._last_cut(until_ms)
        for item in self._items():
            self._apply(item)
        self.reading = frozenset({self._found.full.path})
        shards = self.cut.position.shards
        keys = ShardFile(
            "keys",
            shard=0,
            revision=max(each.revision_max for each in shards),
            clock_ms=max(each.clock_ms for each in shards),
        )
        row_count = byte_count = 0
        for rows in self._keys(keys.clock_ms):
            row_count += len(rows)
            byte_count += sum(map(_size_of, rows))
        [(lease_count,)] = self._tables.execute("SELECT count(*) FROM leases")
        self.manifest = replace(
            self._base,
            format=max(2, self._base.format),
            created=moments.text_of(self.cut.time_ms),
            leases=BackupFile(LEASES, lease_count),
            records=BackupFile(RECORDS, len(self._records)),
            shards=[replace(keys, rows=row_count, bytes=byte_count)],
        )

    def _last_cut(self, until_ms: int) -> Cut:
        file, last = self._found.file, None
        self.reading = frozenset({file.path})
        with file.reader() as reader:
            for cut in (item for item in reader.items() if isinstance(item, Cut)):
                if cut.time_ms <= until_ms:
                    last = cut
                if cut.time_ms >= until_ms:
                    break
        if last is None:
            raise Corrupt(f"{file.name}: it lacks the cut that its trailer names")
        return last

    def _items(self) -> Iterator[Item]:
        last = self._found.file
        after: Position | None = None
        for number in range(self._found.full.replays_from, last.number + 1):
            file = ChangeFile(last.series, number)
            # If this file does not begin where the previous file ends, the catalog must read both files to
            # notice the mismatch. So list both as possibly damaged.
            self.reading = frozenset({file.path, ChangeFile(last.series, number - 1).path})
            with file.reader(after) as reader:
                for item in reader.items():
                    if number == last.number and item == self.cut:
                        return
                    yield item
            after = reader.position
        raise Corrupt(f"{last.name}: it changed while it was read")

    def _apply(self, item: Item) -> None:
        run = self._tables.executemany
        match item:
            case Keys(rows=rows):
                wanted = (row for row in starmap(KeyRow, rows) if row.key.startswith(self._prefixes))
                changed = ((row.key, None if row.value is None else _encode(row.packed())) for row in wanted)
                run("REPLACE INTO changed VALUES (?, ?)", changed)
            case Leases():
                if item.is_reset:
                    self._tables.execute("DELETE FROM leases")
                run("DELETE FROM leases WHERE id = ?", ((each,) for each in item.ended))
                granted = ((LeaseRow(*row).lease_id, _encode(row)) for row in item.rows)
                run("REPLACE INTO leases VALUES (?, ?)", granted)
            case Records(rows=rows):
                self._records = rows

    def rows_of(self, part: BackupFile, on_block: OnBlock) -> Iterator[list[Row]]:
        found: Iterable[list[Row]] = [self._records]
        if isinstance(part, ShardFile):
            found = self._keys(part.clock_ms)
        elif part.file == LEASES:
            found = _in_blocks(self._tables.execute("SELECT row FROM leases ORDER BY id"))
        for rows in found:
            on_block(len(rows), sum(map(_size_of, rows)) if isinstance(part, ShardFile) else 0)
            yield rows

    def _keys(self, clock_ms: int) -> Iterator[list[Row]]:
        clock_of = self.cut.position.clocks()
        changed = self._tables.execute("SELECT row FROM changed WHERE row NOT NULL ORDER BY key")
        for rows in filter(None, chain(self._unchanged(), _in_blocks(changed))):
            yield [_by_clock(KeyRow(*row), clock_ms, clock_of).packed() for row in rows]

    def _unchanged(self) -> Iterator[list[Row]]:
        def is_wanted(key: bytes) -> bool:
            changed = "SELECT 1 FROM changed WHERE key = ?"
            return key.startswith(self._prefixes) and self._tables.execute(changed, (key,)).fetchone() is None

        for part in self._base.shards:
            for rows in self._base_rows(part):
                yield [row for row in rows if is_wanted(KeyRow(*row).key)]

    def _base_rows(self, part: BackupFile) -> Iterator[list[Row]]:
        try:
            yield from files.rows_of(self._found.full.path, part, no_progress)
        except Corrupt as error:
            raise Corrupt(f"{self._found.full.name}/{error}") from None

    def finish(self) -> None:
        """Does nothing, because each file was checked when it was read."""

    def damage(self, on_block: OnBlock) -> list[str]:
        """Returns no damage, because `replay` has read all files and would have raised."""
        return []


def _by_clock(row: KeyRow, clock_ms: int, clock_of: Callable[[bytes], int]) -> KeyRow:
    """Converts the row's deadline from the clock of its own shard to another clock, keeping its time to live.
    At the cut, the shard's clock shows `clock_of(key)` and the other clock shows `clock_ms`."""
    if row.due_ms is not None:
        return replace(row, due_ms=row.due_ms + clock_ms - clock_of(row.key))
    if hold := hold_in(row.key, row.value):
        due_ms = hold.due_ms + clock_ms - clock_of(row.key)
        return replace(row, value=encoded(replace(hold, due_ms=due_ms)))
    return row


def _size_of(row: Row) -> int:
    return KeyRow(*row).byte_count


def _in_blocks(found: Iterable[tuple[bytes]]) -> Iterator[list[Row]]:
    rows, size = list[Row](), 0
    for (packed,) in found:
        rows.append(_decode(packed))
        size += len(packed)
        if len(rows) == BLOCK_ROWS or size >= BLOCK_BYTES:
            yield rows
            rows, size = [], 0
    if rows:
        yield rows
