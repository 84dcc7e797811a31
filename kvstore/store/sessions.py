"""Applies retried writes exactly once, by storing their results in the tablet.

A tablet is the database of one replica. A principal is the caller, a user at an address, against whose
share of the storage a session counts.

A session is one client's series of numbered requests. One record per request holds the results by op index,
so a request that is split over several entries resumes where it stopped. The record is deleted when the
client acknowledges it, when it falls out of the session's window, or after its lifetime. A session is deleted
one lifetime after its last command. An `Idempotency-Key` is a session with only sequence 0 and a body hash.

Two rules prevent a second execution after a record has been deleted:
- A sequence below the session's floor is never executed.
- A missing record counts as "not applied" only for half a lifetime after the client's first try (`since_ms`).
  Later the result is SESSION_UNKNOWN.

Long outages count against neither the lifetime nor its half (`outage_spans.py`).

The objects in this module only cache the records. They are dropped when a write batch fails.
"""

from typing import Any, Final, NamedTuple

import msgspec

from kvstore.base.reserve import fits_reserve
from kvstore.store import outage_spans
from kvstore.store.engine.interface import Engine
from kvstore.store.format import keys, records
from kvstore.store.format.records import SessionHeader
from kvstore.store.request_identity import (
    BORROWER,
    NAMED,
    REDIS_PRINCIPAL,
    RequestIdentity,
    TxnIdentity,
    name_of,
)
from kvstore.store.results import IDENTITY_MISMATCH, SESSION_CAP, SESSION_UNKNOWN, Result
from kvstore.store.write_batch import WriteBatch

SESSION_BYTES: Final = 128
"""The bytes that a session counts against the caps, in addition to its stored results."""
EXPIRED_PER_ENTRY: Final = 8
CACHED_MAX: Final = 16_384
"""Bounds the number of cached sessions plus cached results."""

_NEVER: Final = 1 << 64


class Session(msgspec.Struct, eq=False):
    """The cached state of one session. `records.SessionHeader` explains the fields that are stored."""

    session_id: bytes
    exists: bool = False
    floor: int = 0
    newest: int = 0
    used_ms: int = 0
    principal: bytes = b""
    kept_bytes: int = SESSION_BYTES
    counted_bytes: int = 0
    """The value of `kept_bytes` that was last added to the totals of the tablet and the principal."""
    kept: dict[int, tuple[int, int]] = {}
    """For each sequence, the shard clock and the size of its stored results. The oldest comes first."""

    def header(self) -> bytes:
        return SessionHeader(self.floor, self.newest, self.used_ms, self.kept_bytes, self.principal).pack()


class EarlierResults(NamedTuple):
    results: dict[int, Result]
    """The result of each op, by the op's index in the request."""
    body_hash: bytes | None
    is_stale: bool
    """The first try is so old that a missing result no longer proves that the op was not applied."""


class RoomUse(NamedTuple):
    """The bytes that count against the tablet's cap, and the caller that holds most of them."""

    total_bytes: int
    holder: str
    held_bytes: int


class Sessions:
    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self.reset()

    def reset(self) -> None:
        self._cache: dict[bytes, Session] = {}
        self._cached_results = 0
        self._bytes_of: dict[bytes, int] | None = None
        self._use: RoomUse | None = None
        self._next_due_ms = 0
        record = self._engine.get(keys.PIECE_LISTS)
        self._pieces: dict[bytes, list[bytes]] = {} if record is None else msgspec.msgpack.decode(record)
        """For the record key of a stored result, those of the pieces that are deleted with it."""

    def trim(self) -> None:
        """Bounds the cache. Call only between write batches, when the engine has everything that is
        cached."""
        if len(self._cache) + self._cached_results > CACHED_MAX:
            self._cache = {}
            self._cached_results = 0

    def find(self, identity: RequestIdentity | TxnIdentity) -> Session:
        """Returns the request's session, which may not exist yet."""
        session = self._cache.get(identity.session) or self._load(identity.session)
        if not session.exists:
            session.principal = identity.principal
        return session

    def may_know(self, identity: RequestIdentity) -> bool:
        """Whether an earlier try of the request may have been applied. It bypasses the cache for two reasons:
        the cache may hold changes of an unfinished entry, and refused rate limit checks would fill it with
        absent sessions."""
        header, result = self._engine.get_many(
            [keys.session(identity.session), keys.result(identity.session, identity.sequence)]
        )
        return result is not None or (
            header is not None and identity.sequence < SessionHeader.unpack(header).floor
        )

    def is_new(self, identity: RequestIdentity) -> bool:
        """Whether the request has no stored result, and cannot have had one."""
        session = self.find(identity)
        return identity.sequence >= session.floor and identity.sequence not in session.kept

    def first_result(self, identity: RequestIdentity) -> Result | None:
        """Returns the stored result of a request's first op. Returns None if the request was never applied,
        and SESSION_UNKNOWN if it may have been but no result is stored any more. Like `may_know`, it does not
        see the changes of a partly applied entry."""
        if not self.may_know(identity):
            return None
        record = self._engine.get(keys.result(identity.session, identity.sequence))
        if record is None:
            return [SESSION_UNKNOWN]
        _, _, runs = records.unpack_result(record)
        _, results = runs[0]
        first: Result = results[0]
        return first

    def _load(self, session_id: bytes) -> Session:
        """Loads an uncached session from the engine. The engine's record is up to date, because every session
        that the current batch has changed is in the cache."""
        record = self._engine.get(keys.session(session_id))
        session = Session(session_id)
        if record is not None:
            header = SessionHeader.unpack(record)
            session.exists = True
            session.floor, session.newest, session.used_ms, session.kept_bytes, session.principal = header
            session.counted_bytes = session.kept_bytes
            if header.kept_bytes > SESSION_BYTES:
                session.kept = self._load_kept(session_id)
                self._cached_results += len(session.kept)
        self._cache[session_id] = session
        return session

    def _load_kept(self, session_id: bytes) -> dict[int, tuple[int, int]]:
        start = keys.results_of(session_id)
        found = [
            (records.unpack_result(record)[0], int.from_bytes(key[-8:], "big"), len(record))
            for key, record in self._engine.scan(start, start + b"\xff" * 9)
        ]
        return {sequence: (clock_ms, byte_count) for clock_ms, sequence, byte_count in sorted(found)}

    def recall(
        self, batch: WriteBatch, session: Session, identity: RequestIdentity | TxnIdentity
    ) -> EarlierResults | Result | None:
        """Returns the stored results of the request, or None if it is new, or a failed result if it must not
        be executed."""
        sequence, since_ms = identity.sequence, identity.since_ms
        if sequence < max(session.floor, identity.acked_below):
            return [SESSION_UNKNOWN]
        half_ms = batch.limits.session_lifetime_ms // 2
        is_stale = (
            since_ms is not None
            and batch.clock_ms - since_ms > half_ms
            and batch.clock_ms - _after_outages(batch, since_ms) > half_ms
        )
        if sequence not in session.kept:
            return [SESSION_UNKNOWN] if is_stale else None
        body_hash, results = self._kept(batch, session, sequence)
        if identity.body_hash is not None and body_hash is not None and identity.body_hash != body_hash:
            return [IDENTITY_MISMATCH]
        return EarlierResults(results, body_hash, is_stale)

    def _kept(
        self, batch: WriteBatch, session: Session, sequence: int
    ) -> tuple[bytes | None, dict[int, Result]]:
        """Reads the request's body hash and its results by op index."""
        record = batch.get(keys.result(session.session_id, sequence))
        assert record is not None, "a cached result has no record"
        _, body_hash, runs = records.unpack_result(record)
        return body_hash, {first + offset: result for first, run in runs for offset, result in enumerate(run)}

    def has_room(self, batch: WriteBatch, session: Session) -> bool:
        """Whether a new session fits under the caps of the tablet and of its principal. A borrower may
        exceed its share for as long as a whole share stays free for the others. A named one that holds
        little may also use the reserve above the tablet's cap."""
        limits, usage = batch.limits, self._usage()
        used_bytes = batch.session_bytes - usage.get(REDIS_PRINCIPAL, 0)
        free_bytes = limits.sessions_bytes_max - used_bytes - SESSION_BYTES
        held_bytes = usage.get(session.principal, 0)
        if free_bytes < 0:
            is_named = session.principal.startswith(NAMED)
            return is_named and fits_reserve(
                limits.sessions_bytes_max, used_bytes + SESSION_BYTES, held_bytes
            )
        if free_bytes >= limits.session_share_bytes_max and session.principal.startswith((BORROWER, NAMED)):
            return True
        return held_bytes + SESSION_BYTES <= limits.session_share_bytes_max

    def refusal(self, session: Session) -> Result:
        """The result for a session that has no room."""
        use = self.use() if session.principal.startswith(NAMED) else None
        return [SESSION_CAP] if use is None else [SESSION_CAP, use.holder, use.held_bytes]

    def use(self) -> RoomUse | None:
        """Returns None if the room is empty, or no write has needed the totals yet."""
        if self._use is None and self._bytes_of:
            usage = self._bytes_of | {REDIS_PRINCIPAL: 0}
            held_bytes, principal = max(zip(usage.values(), usage, strict=True))
            if held_bytes:
                self._use = RoomUse(sum(usage.values()), name_of(principal), held_bytes)
        return self._use

    def open(self, batch: WriteBatch, session: Session) -> None:
        session.exists = True
        due_ms = batch.clock_ms + batch.limits.session_lifetime_ms
        batch.writes[keys.expiry(due_ms, session.session_id)] = b""
        self._next_due_ms = min(self._next_due_ms, due_ms)

    def keep_decided(
        self, batch: WriteBatch, identity: RequestIdentity | TxnIdentity, result: Result
    ) -> None:
        """Stores the result of a request that has been carried out, even if that exceeds the caps."""
        session, sequence = self.find(identity), identity.sequence
        if not session.exists:
            self.open(batch, session)
        if sequence >= session.floor:
            known: dict[int, Result] = {}
            if sequence in session.kept:
                # The coordinator may have stored a record for this request already, to register its body
                # hash. Keep the results in that record.
                known = self._kept(batch, session, sequence)[1]
            self.keep(batch, session, sequence, identity.body_hash, runs_of(known | {0: result}))
        self.settle(batch, session, identity.acked_below, sequence)

    def keep_pieces(self, batch: WriteBatch, identity: RequestIdentity, staged: list[bytes]) -> list[bytes]:
        """Returns those of the record keys `staged` that are pieces of the request's answer. They will be
        deleted with the request's result, which the caller must store next."""
        prefix = keys.answer_pieces_of(identity.session, identity.sequence)
        if pieces := [key for key in staged if key.startswith(prefix)]:
            self._pieces[keys.result(identity.session, identity.sequence)] = pieces
            self._write_piece_lists(batch)
        return pieces

    def _write_piece_lists(self, batch: WriteBatch) -> None:
        batch.writes[keys.PIECE_LISTS] = msgspec.msgpack.encode(self._pieces) if self._pieces else None

    def keep(
        self,
        batch: WriteBatch,
        session: Session,
        sequence: int,
        body_hash: bytes | None,
        runs: list[list[Any]],
    ) -> None:
        """Stores the results of a request. `records.pack_result` describes `runs`."""
        record = records.pack_result(batch.clock_ms, body_hash, runs)
        if len(record) > batch.limits.result_bytes_max:
            slim = [[first, [records.without_values(result) for result in run]] for first, run in runs]
            record = records.pack_result(batch.clock_ms, body_hash, slim)
        batch.writes[keys.result(session.session_id, sequence)] = record
        _, replaced_bytes = session.kept.pop(sequence, (0, 0))
        session.kept[sequence] = (batch.clock_ms, len(record))
        self._cached_results += not replaced_bytes
        session.kept_bytes += len(record) - replaced_bytes

    def settle(self, batch: WriteBatch, session: Session, acked_below: int, sequence: int) -> None:
        """Advances the floor, deletes results that are below it or expired, and writes the session's
        header."""
        kept = session.kept
        session.newest = max(session.newest, sequence)
        session.used_ms = batch.clock_ms
        floor = max(session.floor, acked_below, session.newest + 1 - batch.limits.session_window)
        freed: list[int] = []
        if floor > session.floor:
            if floor - session.floor <= len(kept):
                freed = [number for number in range(session.floor, floor) if number in kept]
            else:
                freed = [number for number in kept if number < floor]
            session.floor = floor
        past_ms = batch.clock_ms - batch.limits.session_lifetime_ms
        for number, (clock_ms, _) in kept.items():
            if clock_ms >= past_ms or _after_outages(batch, clock_ms) >= past_ms:
                break
            if number >= floor:
                freed.append(number)
        if freed:
            freed.sort()
            self._free(batch, session, freed)
        self._count(batch, session)
        batch.writes[keys.session(session.session_id)] = session.header()

    def _free(self, batch: WriteBatch, session: Session, sequences: list[int]) -> None:
        byte_count = 0
        for number in sequences:
            byte_count += session.kept.pop(number)[1]
            batch.writes[key := keys.result(session.session_id, number)] = None
            if key in self._pieces:
                batch.writes.update(dict.fromkeys(self._pieces.pop(key)))
                self._write_piece_lists(batch)
        self._cached_results -= len(sequences)
        session.kept_bytes -= byte_count

    def _count(self, batch: WriteBatch, session: Session) -> None:
        """Adds the change in the session's size to the totals of the tablet and of the principal."""
        grown = session.kept_bytes - session.counted_bytes
        if grown:
            usage = self._usage()
            usage[session.principal] = usage.get(session.principal, 0) + grown
            if not usage[session.principal]:
                del usage[session.principal]
            self._use = None
            batch.session_bytes += grown
            session.counted_bytes = session.kept_bytes

    def _usage(self) -> dict[bytes, int]:
        """Returns the bytes that each principal uses. The first call reads them from the engine, so it must
        come before the current batch changes any of them."""
        if self._bytes_of is None:
            usage: dict[bytes, int] = {}
            for _, record in self._engine.scan(keys.SESSION, keys.SESSION_END):
                header = SessionHeader.unpack(record)
                usage[header.principal] = usage.get(header.principal, 0) + header.kept_bytes
            self._bytes_of = usage
        return self._bytes_of

    def inherit_usage(self, other: Sessions) -> None:
        """Takes the bytes of each principal from a tablet with the same sessions, instead of reading them."""
        self._bytes_of = None if other._bytes_of is None else dict(other._bytes_of)

    def expire(self, batch: WriteBatch) -> None:
        """Deletes expired sessions, examining at most `EXPIRED_PER_ENTRY`.

        Each session has one expiry record, due one lifetime after its first command. If the session has been
        used since, the record is replaced by a later one."""
        if batch.clock_ms <= self._next_due_ms:
            return
        due: list[bytes] = []
        self._next_due_ms = _NEVER
        for key, _ in batch.scan(keys.EXPIRY, keys.EXPIRY_END):
            due_ms, _ = keys.expiry_parts(key)
            if due_ms >= batch.clock_ms or len(due) == EXPIRED_PER_ENTRY:
                self._next_due_ms = due_ms
                break
            due.append(key)
        for key in due:
            _, session_id = keys.expiry_parts(key)
            batch.writes[key] = None
            session = self._cache.get(session_id) or self._load(session_id)
            again_ms = _after_outages(batch, session.used_ms) + batch.limits.session_lifetime_ms
            if again_ms >= batch.clock_ms:
                batch.writes[keys.expiry(again_ms, session_id)] = b""
                self._next_due_ms = min(self._next_due_ms, again_ms)
            else:
                self._remove(batch, session)

    def _remove(self, batch: WriteBatch, session: Session) -> None:
        self._free(batch, session, sorted(session.kept))
        session.kept_bytes = 0
        self._count(batch, session)
        batch.writes[keys.session(session.session_id)] = None
        # Cache the session as absent. The engine still has the old record until this batch is written, so a
        # look-up must not reach the engine.
        self._cache[session.session_id] = Session(session.session_id)


def _after_outages(batch: WriteBatch, clock_ms: int) -> int:
    """Moves a time forward by the long outages since. It reads the engine, so ask only about old times."""
    return clock_ms + outage_spans.ms_since(outage_spans.read(batch.get), clock_ms)


def runs_of(by_index: dict[int, Result]) -> list[list[Any]]:
    """Groups results into runs of consecutive op indexes, as `keep` takes them."""
    runs: list[list[Any]] = []
    for index in sorted(by_index):
        if runs and index == runs[-1][0] + len(runs[-1][1]):
            runs[-1][1].append(by_index[index])
        else:
            runs.append([index, [by_index[index]]])
    return runs
