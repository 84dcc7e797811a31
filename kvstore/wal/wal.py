"""The log of a node: one sequence of batches for all its replicas, one write and one sync per batch.

A record is *live* while a replica still needs it. An *inventory* is a record that lists what the log must
contain. The *reserve* is disk space that the log keeps for its own cleanup.

Only one thread at a time may call `append` or `reclaim`; any may `read`. A batch is acknowledged when
`append` returns. The first failed write or sync poisons the log permanently: what the kernel kept is unknown,
and a second sync proves nothing (pitfall 11 in docs/pitfalls.md). Only a restart, which reads the disk again,
recovers from that. A full disk does not poison the log, because it is noticed before any write, when a new
segment's space cannot be reserved (pitfall 13).
"""

from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from errno import EAGAIN, EINTR, EIO, EMFILE, ENFILE, ENOMEM
from itertools import takewhile
from typing import Final

from kvstore.errors import WalPoisoned
from kvstore.files import REMEDIES, Files
from kvstore.raft.messages import Entry
from kvstore.types import LogIndex
from kvstore.wal import batch, reclaim
from kvstore.wal.index import BatchLocation, Index, Piece
from kvstore.wal.kept import KeptSegments
from kvstore.wal.reading import Found, read_block
from kvstore.wal.record import (
    Coded,
    Key,
    Quarantined,
    Record,
    encode,
)
from kvstore.wal.recovery import Tail, recover
from kvstore.wal.replay import Recovered
from kvstore.wal.segment import HEADER_BYTES, Segment
from kvstore.wal.segment_files import SegmentFiles, WalSettings

PIECES_MAX: Final = 64
"""The most pieces of one replica that a `read` returns."""
_SHORTAGES: Final = (EAGAIN, EINTR, EMFILE, ENFILE, ENOMEM)
"""The errors that say nothing about a file, and pass without an operator."""


class Wal:
    """A node's write-ahead log. Create it with `open`. The public attributes may be read from any thread."""

    def __init__(
        self,
        files: Files,
        segments: SegmentFiles,
        kept: KeptSegments,
        settings: WalSettings,
        index: Index,
        tail: Tail,
    ) -> None:
        self._files = files
        self._segments = segments
        self._kept = kept
        self._settings = settings
        self._index = index
        self._active: Segment | None = None
        self._sequence = tail.next_sequence
        self._checksum = tail.checksum or 0
        self._last_segment = tail.segment
        self._copies_from = tail.segment + 1
        """The number of the newest segment that was begun by an ordinary append, not by `reclaim`. The
        segments from this number on may consist mostly of entries that `reclaim` has just copied, and which
        it must not copy over and over."""
        self._since_inventory = 0
        self._poisoned: str | None = None
        self.sync_count = 0
        """The number of batches written and synced."""
        self.bytes_written = 0
        self.bytes_read = 0
        """The bytes that `read` has taken from the disk."""

    @classmethod
    def open(
        cls,
        files: Files,
        directory: str,
        settings: WalSettings,
        identity: bytes,
        check: Callable[[Recovered], None] = lambda recovered: None,
    ) -> tuple[Wal, Recovered]:
        """Recover the log, or create one, and prepare it for appending.

        `identity` names the log's owner. `check` is called with the recovered state before anything is
        written; if it raises, the files are unchanged. Damaged replicas are quarantined on disk when this
        returns.

        Raises: Corrupt, if the log belongs to another identity. DiskFull, WalPoisoned, OSError."""
        kept = KeptSegments(files, directory)
        recovered, index, tail, numbers = recover(
            files, directory, identity, settings.loaded_bytes_max, kept.load()
        )
        check(recovered)
        files.mkdirs(directory)
        segments = SegmentFiles(files, directory, settings, identity)
        wal = cls(files, segments, kept, settings, index, tail)
        with wal._poisoned_by_failure():
            wal._make_room(directory)
            wal._take_over(tail, numbers, recovered.oldest_segment)
            kept.remove_debris()
            segments.fill_reserve()
        if recovered.damage:
            wal._write(_quarantines(index, recovered), is_own=True, wants_inventory=True)
        return wal, recovered

    @property
    def segment_count(self) -> int:
        return len(self._segments.segments)

    @property
    def byte_count(self) -> int:
        return self._segments.byte_count + self._kept.byte_count

    @property
    def segment_bytes(self) -> int:
        return self._settings.segment_bytes

    @property
    def kept_bytes(self) -> int:
        """The size of the kept segments."""
        return self._kept.byte_count

    def first_stored(self, key: Key) -> LogIndex:
        """Return the replica's first entry that `read` can get."""
        replica = self._index.replicas.get(key)
        return LogIndex(1 if replica is None else replica.first_stored)

    @property
    def oldest_segment(self) -> int:
        return self._segments.segments[0][0]

    @property
    def has_reserve(self) -> bool:
        return self._segments.has_reserve

    @property
    def has_spare(self) -> bool:
        return self._segments.has_spare

    def append(self, records: Sequence[Record]) -> None:
        """Make the records durable as one batch: after a crash all of them are there, or none.

        Raises: WalPoisoned, on this and every later call, once a write or sync has failed; the batch may or
        may not survive a restart. DiskFull, if there is no room: nothing was written, and a later call may
        succeed."""
        if records:
            self._write(records)

    def reclaim(
        self,
        needed: Mapping[Key, LogIndex],
        idle: Collection[Key] = (),
        kept: Mapping[Key, LogIndex] | None = None,
        kept_bytes_max: int = 0,
    ) -> bool:
        """Release each replica's entries below its index in `needed`, and drop the segments that this frees.

        A replica that is not in `needed` keeps all its entries. `idle` replicas will release nothing before a
        restart, so their entries are copied to the end of the log regardless of size. The same entries are
        copied again only after appends have filled another segment. Return True if the read budget ran out
        and another call is needed.

        A dropped segment is kept while it has entries of a replica from its index in `kept` on. Those are
        never copied. Beyond `kept_bytes_max`, the oldest kept segments go.

        Raises: as `append`; Corrupt, if live entries have become unreadable."""
        self._refuse_if_poisoned()
        stuck = reclaim.stuck(self._index, idle)
        self._index.release_below(needed, kept or {})
        for key in stuck & self._index.replicas.keys():
            self._index.replicas[key].forget_below(self._index.replicas[key].first)
        self._trim_kept(kept_bytes_max)
        budget = reclaim.READ_BYTES_MAX
        while budget > 0 and self.segment_count > 1:
            number, capacity = self._segments.segments[0]
            if not reclaim.is_worth_copying(
                self._index, number, capacity, stuck if number < self._copies_from else ()
            ):
                break
            budget = self._drop_oldest(budget, kept_bytes_max)
        with self._poisoned_by_failure():
            self._segments.fill_reserve()
        return budget <= 0

    def read(self, wanted: Mapping[Key, tuple[int, int]]) -> dict[Key, Found]:
        """Read the earliest block in which one of these ranges (first, last) of committed entries begins.
        Return a result for the replicas that were served, which is at least one.

        Raises: OSError, if a later call may succeed."""
        places = {key: self._locate(key, *indexes) for key, indexes in wanted.items()}
        if dropped := [key for key, pieces in places.items() if not pieces]:
            return {
                key: Found((), LogIndex(max(self.first_stored(key) - 1, wanted[key][0]))) for key in dropped
            }
        block = min(pieces[0].block for pieces in places.values())
        found = self._read({key: pieces for key, pieces in places.items() if pieces[0].block == block})
        for key in [key for key, each in found.items() if each.damage]:
            # Meanwhile `reclaim` may have moved or dropped the entries, and reused their file. Or the damage
            # may lie in the part of the block that was read for another replica.
            if self._locate(key, *wanted[key]) != places[key] or len(found) > 1:
                found |= self.read({key: wanted[key]})
        return found

    def _locate(self, key: Key, first: int, last: int) -> list[Piece]:
        """Return the pieces of the range's first block, cut to the range."""
        replica = self._index.replicas.get(key)
        pieces = [] if replica is None else replica.pieces_from(first, PIECES_MAX)
        if not pieces or pieces[0].first > first:
            return []
        near = takewhile(lambda piece: piece.block == pieces[0].block and piece.first <= last, pieces)
        return [piece.part(max(first, piece.first), min(last, piece.last)) for piece in near]

    def _read(self, wanted: Mapping[Key, Sequence[Piece]]) -> dict[Key, Found]:
        number = next(iter(wanted.values()))[0].segment
        try:
            try:
                found, byte_count = read_block(self._files, self._segments.path(number), wanted)
            except FileNotFoundError:
                found, byte_count = read_block(self._files, self._kept.path(number), wanted)
        except OSError as error:
            if not self._is_lost(number, error):
                raise
            if number in self._kept.segments:
                self._kept.unreadable.add(number)
            damage = f"segment {number}: {error.strerror}"
            return {key: Found((), LogIndex(pieces[-1].last), damage) for key, pieces in wanted.items()}
        self.bytes_read += byte_count
        return {key: _joined(results) for key, results in found.items()}

    def _is_lost(self, number: int, error: OSError) -> bool:
        """Whether to give up the entries that a read has failed to get. Those of a kept segment cost only a
        snapshot. Others may cost a replica, so they wait for whatever an operator can remedy."""
        if error.errno in _SHORTAGES:
            return False
        return number in self._kept.segments or error.errno == EIO or error.errno not in REMEDIES

    def drop_spare(self) -> None:
        """Free the space that is kept for the next segment. Raises: WalPoisoned."""
        self._refuse_if_poisoned()
        with self._poisoned_by_failure():
            self._segments.drop_spare()

    def lose_track(self) -> None:
        """Record permanently that this node may have had replicas of which the log has no records."""
        self._index.has_lost_track = True
        self._write([], is_own=True, wants_inventory=True)

    def forget_marks(self, keys: Collection[Key]) -> None:
        """Lift the quarantine of these replicas, which the caller has verified to be intact.

        The log has no record that lifts a quarantine. So all live records except the `Quarantined`
        markers are copied to new segments, and the old segments are dropped, oldest first. A crash in between
        leaves a valid log, in which a replica stays quarantined while any of its markers remains.

        Raises: as `reclaim`."""
        last, _ = self._segments.segments[-1]
        for key in keys:
            self._index.replicas[key].newest.pop(Quarantined, None)
        self._roll(HEADER_BYTES + batch.byte_count(1, 0), is_own=True)
        while self.oldest_segment <= last:
            self._drop_oldest(reclaim.READ_BYTES_MAX)
        with self._poisoned_by_failure():
            self._segments.fill_reserve()

    def _drop_oldest(self, budget: int, kept_bytes_max: int = 0) -> int:
        """Copy the live records of the oldest segment, reading about `budget` bytes at most, and drop the
        segment if all were copied. Return the remaining budget."""
        number, _ = self._segments.segments[0]
        path = self._segments.path(number)
        entries, budget, is_all = reclaim.live_entries(self._files, path, self._index, number, budget)
        if is_all:
            lasting = reclaim.lasting_records(self._index, number)
            following = self._segments.segments[1][0]
            self._write([*lasting, *entries], is_own=True, wants_inventory=True, oldest=following)
            pieces = self._index.pieces_in(number) if kept_bytes_max else {}
            with self._poisoned_by_failure():
                is_kept = bool(pieces) and self._kept.keep(number, path, pieces)
                if not is_kept:
                    self._index.forget(number)
                self._segments.retire(is_kept=is_kept)
            self._trim_kept(kept_bytes_max)
        elif entries:
            self._write(entries, is_own=True)
        return budget

    def _trim_kept(self, bytes_max: int) -> None:
        """Drop the kept segments whose entries are forgotten, and then the oldest ones beyond `bytes_max`."""
        while segments := self._kept.segments:
            unused = (number for number, each in segments.items() if not self._knows_any(each.last_indexes))
            number = next(unused, min(segments) if self._kept.byte_count > bytes_max else None)
            if number is None:
                return
            self._drop_kept(number, may_reuse=number not in self._kept.unreadable)

    def _make_room(self, directory: str) -> None:
        """Delete the oldest kept segments until the disk has the room that a start may need."""
        while self._kept.segments and self._files.free_bytes(directory) < self._settings.start_free_bytes:
            self._drop_kept(min(self._kept.segments), may_reuse=False)

    def _drop_kept(self, number: int, *, may_reuse: bool) -> None:
        self._index.forget(number)
        with self._poisoned_by_failure(), suppress(FileNotFoundError):
            self._kept.give_up(number)
            if may_reuse:
                self._segments.recycle(number, self._kept.path(number))
            else:
                self._files.remove(self._kept.path(number))

    def _knows_any(self, last_indexes: Mapping[Key, LogIndex]) -> bool:
        replicas = self._index.replicas
        return any(
            key in replicas and replicas[key].first_stored <= last for key, last in last_indexes.items()
        )

    def close(self) -> None:
        if self._active is not None:
            self._active.close()
            self._active = None
        self._poisoned = self._poisoned or "it is closed"

    def _take_over(self, tail: Tail, numbers: Sequence[int], oldest: int) -> None:
        self._segments.adopt(numbers, oldest)
        if tail.last_batch is not None:
            # After a crash before the sync, or a failed sync, the last batch may exist only in the page
            # cache. It counts as durable from now on, so write and sync it again.
            offset, content = tail.last_batch
            file = self._files.open(self._segments.path(tail.segment))
            file.write_at(offset, content)
            file.datasync()
            file.close()
        if tail.header is None:
            self._roll(HEADER_BYTES + batch.byte_count(1, 0), is_own=True)
        else:
            file = self._files.open(self._segments.path(tail.segment))
            self._active = Segment(file, tail.header, tail.offset, self._settings.zero_ahead_bytes)

    def _write(
        self,
        records: Sequence[Record],
        *,
        is_own: bool = False,
        wants_inventory: bool = False,
        oldest: int | None = None,
    ) -> None:
        """Write the records as one batch, preceded by an inventory if one is wanted or due.

        `is_own` marks a write of the log itself, which may use the reserve. `oldest` is the oldest segment
        that the inventory declares to be still needed."""
        self._refuse_if_poisoned()
        numbers = self._index.number_records(records)
        coded = [encode(record) for record in records]
        if wants_inventory or self._needs_inventory() or not self._has_room(_byte_count(coded)):
            inventory = self._index.inventory(self.oldest_segment if oldest is None else oldest)
            coded.insert(0, encode(inventory))
            numbers.insert(0, 0)
            records = [inventory, *records]
            if not self._has_room(_byte_count(coded)):
                self._roll(HEADER_BYTES + _byte_count(coded), is_own=is_own)
            self._since_inventory = 0
        place = self._write_batch(coded, numbers)
        for record, number, each in zip(records, numbers, coded, strict=True):
            self._index.note(record, number, len(each[5]), place)

    def _needs_inventory(self) -> bool:
        """Whether an inventory is due. Every segment starts with one, even if a crash left it empty."""
        segment = self._active
        is_late = self._since_inventory >= self._settings.inventory_every_bytes
        return is_late or (segment is not None and segment.offset == HEADER_BYTES)

    def _has_room(self, count: int) -> bool:
        return self._active is not None and self._active.has_room(count)

    def _write_batch(self, coded: list[Coded], numbers: list[int]) -> BatchLocation:
        segment = self._active
        assert segment is not None, "no segment to write to"
        rows = list(map(batch.row, coded, numbers, strict=False))
        payloads = [each[5] for each in coded]
        content, checksum = batch.encode(segment.header.nonce, self._sequence, self._checksum, rows, payloads)
        offset = segment.offset
        try:
            segment.append(content)
        except OSError as error:
            raise self._poison(error) from error
        place = BatchLocation(segment.header.number, offset, segment.offset, self._sequence)
        self._sequence += 1
        self._checksum = checksum
        self._since_inventory += len(content)
        self.sync_count += 1
        self.bytes_written += len(content)
        return place

    def _roll(self, needed: int, *, is_own: bool) -> None:
        with self._poisoned_by_failure():
            number = self._last_segment + 1
            segment = self._segments.make(number, self._sequence, needed, is_own=is_own)
            if self._active is not None:
                self._active.close()
            self._active, self._last_segment = segment, number
            if not is_own:
                self._copies_from = number

    @contextmanager
    def _poisoned_by_failure(self) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            raise self._poison(error) from error

    def _poison(self, error: OSError) -> WalPoisoned:
        self._poisoned = str(error)
        return WalPoisoned(f"the log failed to write: {error}")

    def _refuse_if_poisoned(self) -> None:
        if self._poisoned is not None:
            raise WalPoisoned(f"the log takes no more writes: {self._poisoned}")


def _joined(results: Sequence[Found]) -> Found:
    """Return the entries of successive pieces, up to the first that is missing."""
    entries: list[Entry] = []
    for each in results:
        if not each.entries or (entries and each.entries[0].index != entries[-1].index + 1):
            break
        entries += each.entries
    return Found(tuple(entries)) if entries else results[0]


def _byte_count(coded: list[Coded]) -> int:
    return batch.byte_count(len(coded), sum([len(each[5]) for each in coded]))


def _quarantines(index: Index, recovered: Recovered) -> list[Record]:
    """Return a quarantine marker for each damaged replica that has none yet."""
    return [
        Quarantined(*key, replica.quarantined)
        for key, replica in recovered.replicas.items()
        if replica.quarantined is not None and Quarantined not in index.replicas[key].newest
    ]
