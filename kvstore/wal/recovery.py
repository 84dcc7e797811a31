"""Reads the log at start, to find each replica's state and any damage.

A batch's *sequence* is its serial number. An *inventory* is a record that lists every replica with the number
of its last record. The log's *identity* names its owner.

Records are replayed in the order they were written. There are three kinds of bad bytes (pitfall 12 in
docs/pitfalls.md):

- At the end of the last segment, with no later batch: a write torn by a crash. It was never acknowledged, so
  it is discarded. Bit rot in exactly the last batch looks the same; no log can distinguish the two.
- In a segment's header only, or in entries that a later inventory shows as released: reported, but no
  replica is affected.
- Anywhere else: damage. If the batch's table is intact, it shows the affected replicas. Otherwise record
  numbers decide: a replica lost nothing if its next record, or its line in the next inventory, follows
  without a gap. Every other replica counts as damaged.

A read error (permissions, I/O) is not treated as damage: the start fails, and a later start may succeed.

A damaged replica is quarantined with a reason, and its entries end before the damage. This module reads the
segments and locates the damage; `replay.py` interprets the records. Neither changes a file.
"""

import errno
import math
from collections.abc import Sequence
from contextlib import closing, suppress
from typing import Final, NamedTuple

from kvstore.errors import Corrupt
from kvstore.files import Files, join
from kvstore.wal.batch import MAGIC, Batch, find, nonce_of, parse, payloads, starts
from kvstore.wal.index import BatchLocation, Index
from kvstore.wal.kept import Pieces
from kvstore.wal.replay import Recovered, Replay
from kvstore.wal.segment import HEADER_BYTES, Header, name_of, number_of, parse_header

RETRY_READ_BYTES: Final = 4096


class Tail(NamedTuple):
    """Where the log ends."""

    header: Header | None
    """The header of the segment to append to. None if a new segment must be started."""
    segment: int
    """Number of the last segment, 0 if there is none."""
    offset: int
    next_sequence: int
    checksum: int | None
    """The checksum of the last batch, or None if unknown."""
    last_batch: tuple[int, bytes] | None
    """Offset and bytes of the last batch, if it is in the last segment. The batch may be unsynced."""


def recover(
    files: Files,
    directory: str,
    identity: bytes,
    loaded_bytes_max: float = math.inf,
    kept: Sequence[Pieces] = (),
) -> tuple[Recovered, Index, Tail, list[int]]:
    """Read the whole log without changing it. The last result is the list of segment numbers. Of the
    committed entries, only about `loaded_bytes_max` are returned. `kept` has the pieces of the kept segments.

    Raises: Corrupt, if the log belongs to another identity or a newer release. OSError, if it is unreadable.
    """
    names = files.list(directory) if files.exists(directory) else []
    numbers = sorted(n for n in map(number_of, names) if n is not None)
    replay = Replay(loaded_bytes_max=loaded_bytes_max)
    tail = _replay(replay, files, directory, identity, numbers)
    if replay.may_be_excused:
        replay = Replay(replay.newest_floors, loaded_bytes_max)
        tail = _replay(replay, files, directory, identity, numbers)
    recovered = replay.finish(kept)
    recovered.is_new = not numbers
    return recovered, replay.index, tail, numbers


def _replay(replay: Replay, files: Files, directory: str, identity: bytes, numbers: list[int]) -> Tail:
    tail = Tail(None, 0, HEADER_BYTES, 1, None, None)
    for position, number in enumerate(numbers):
        if tail.segment and number != tail.segment + 1:
            replay.damaged(f"segments {tail.segment + 1} to {number - 1} are missing")
        name = name_of(number)
        content = _read(files, join(directory, name))
        header = parse_header(content, number)
        if header is None:
            replay.damaged(f"{name}: neither header nor first batch can be read")
            tail = Tail(None, number, 0, _beyond(tail.next_sequence, len(content)), None, None)
            continue
        if header.identity not in (None, identity):
            raise Corrupt(
                f"the log in {directory} belongs to {_text(header.identity)}, not to {_text(identity)}"
            )
        if header.is_damaged:
            replay.damage.append(f"{name}: header is damaged, no record is")
        is_last = position + 1 == len(numbers)
        until = None if is_last else _first_sequence(files, directory, numbers[position + 1])
        tail = _read_segment(replay, content, header, tail.checksum, until, is_last)
        del content  # or two segments would be in memory at once
    replay.check_oldest(numbers)
    return tail


def _read_start(files: Files, path: str, count: int) -> bytes:
    """Return the first `count` bytes of a file, or none if they cannot be read."""
    with closing(files.open(path)) as file, suppress(OSError):
        return file.read_at(0, count)
    return b""


def _read(files: Files, path: str) -> bytes:
    """Return the file's content. After an I/O error, retry in small pieces."""
    try:
        return files.read(path)
    except OSError as error:
        if error.errno != errno.EIO:
            raise
    file, parts, offset = files.open(path), [], 0
    try:
        for offset in range(0, files.byte_count(path), RETRY_READ_BYTES):
            parts.append(file.read_at(offset, RETRY_READ_BYTES))
    except OSError as error:
        raise OSError(error.errno, f"{error.strerror} at {offset}", path) from error
    finally:
        file.close()
    return b"".join(parts)


def _text(identity: bytes | None) -> str:
    return repr((identity or b"").decode("utf-8", "backslashreplace"))


def _first_sequence(files: Files, directory: str, number: int) -> int | None:
    """Return the first sequence of segment `number`, or None if it is unreadable."""
    path = join(directory, name_of(number))
    content = _read_start(files, path, HEADER_BYTES)
    header = parse_header(content, number) or parse_header(_read(files, path), number)
    return None if header is None else header.first_sequence


def _read_segment(
    replay: Replay, content: bytes, header: Header, checksum: int | None, until: int | None, is_last: bool
) -> Tail:
    """Replay one segment. `until` is the first sequence of the next segment."""
    name = name_of(header.number)
    expected, offset = header.first_sequence, HEADER_BYTES
    newest: Batch | None = None
    while expected != until:
        batch = parse(content, offset, header.nonce)
        if batch is None or batch.sequence != expected:
            batch = _later(content, offset, header.nonce, expected)
            if batch is None:
                break
            replay.damaged(_lost(name, offset, expected, batch.sequence))
        elif checksum is not None and batch.previous_checksum != checksum:
            replay.damaged(f"{name} at {offset}: batch {expected} does not follow the batch before it")
        contents = payloads(content, batch)
        is_intact = None not in contents
        if not is_intact and is_last and not _is_begun(content, batch.end, header.nonce):
            break
        place = BatchLocation(header.number, batch.offset, batch.end, batch.sequence)
        replay.replay(batch, contents, place, is_intact=is_intact)
        newest, offset, expected, checksum = batch, batch.end, batch.sequence + 1, batch.checksum
    if until is not None and expected != until:
        replay.damaged(_lost(name, offset, expected, until))
        expected, checksum = until, None
    last_batch = None if newest is None else (newest.offset, content[newest.offset : newest.end])
    tail = Tail(header, header.number, offset, expected, checksum, last_batch)
    return _check_end(replay, content, tail, header) if is_last else tail


def _check_end(replay: Replay, content: bytes, tail: Tail, header: Header) -> Tail:
    """Classify the bytes after the last batch of the last segment: a torn write, or damage."""
    if len(content) < header.capacity:
        # A segment is created and synced at its full length, so a crash cannot shorten it.
        replay.damaged(
            f"{name_of(header.number)}: {header.capacity - len(content)} bytes at its end are gone"
        )
        return tail._replace(header=None, next_sequence=_beyond(tail.next_sequence, header.capacity))
    if _is_begun(content, tail.offset + 1, header.nonce):
        replay.damaged(
            f"{name_of(header.number)} at {tail.offset}: batches from {tail.next_sequence} on are damaged"
        )
        return tail._replace(header=None, next_sequence=_beyond(tail.next_sequence, header.capacity))
    replay.torn_bytes = _torn_bytes(content, tail.offset, header.nonce)
    return tail._replace(header=None) if header.is_damaged else tail


def _beyond(sequence: int, lost_bytes: int) -> int:
    """Return a sequence number that no lost batch can have used. The lost batches start at number `sequence`
    and occupy at most `lost_bytes` bytes; each takes at least `HEADER_BYTES`."""
    return sequence + lost_bytes // HEADER_BYTES + 1


def _later(content: bytes, offset: int, nonce: int, above: int) -> Batch | None:
    """Return the first readable batch from `offset` on whose sequence is greater than `above`, or None. Such
    a batch proves that batch number `above` was once synced."""
    batch = find(content, offset, nonce)
    while batch is not None and batch.sequence <= above:
        batch = find(content, batch.offset + 1, nonce)
    return batch


def _is_begun(content: bytes, offset: int, nonce: int) -> bool:
    """Whether a batch starts at or after `offset`, which proves that the earlier batches were synced."""
    return next(starts(content, offset, nonce), None) is not None


def _lost(name: str, offset: int, first: int, until: int) -> str:
    if until == first + 1:
        return f"{name} at {offset}: batch {first} is damaged"
    return f"{name} at {offset}: batches {first} to {until - 1} are damaged"


def _torn_bytes(content: bytes, offset: int, nonce: int) -> int:
    batch = parse(content, offset, nonce)
    if batch is not None:
        return batch.end - offset
    is_begun = content.startswith(MAGIC, offset) and nonce_of(content, offset) == nonce
    return HEADER_BYTES if is_begun else 0
