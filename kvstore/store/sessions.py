"""Exactly once: what an identified write answered is kept in the tablet, and a retry gets that answer.

A session is one client's line of numbered requests. Per request (session, sequence) one record keeps the
results of its ops by their index in the request, so that a request split over several entries resumes
where it stood. A kept result goes when the client acknowledges it, when it falls out of the window behind
the newest sequence, or after its lifetime; a session goes a lifetime after its last command.

What keeps a write from happening twice although records go:
- a sequence below the session's floor (acknowledged, or out of the window) is never executed;
- `since`, the shard clock when the client first tried: a missing record proves "not applied" only within
  half a lifetime of it, and past that the answer is SESSION_UNKNOWN.

An `Idempotency-Key` is a session of its own with the one sequence 0 and the hash of the request's body.

All of this is replicated state and lives in the tablet; the objects here only mirror it, are built when
first needed, and are dropped whole when a write batch fails. Expiry is paced: a few sessions per entry.
"""

from __future__ import annotations

from typing import Any, Final, NamedTuple

import msgspec

from kvstore.store.engine.interface import Engine
from kvstore.store.format import keys, records
from kvstore.store.format.records import SessionHeader
from kvstore.store.identity import Identity, TxnIdentity
from kvstore.store.results import IDENTITY_MISMATCH, SESSION_UNKNOWN, Result
from kvstore.store.write_batch import WriteBatch

SESSION_BYTES: Final = 128
"""What a session counts against the caps besides its kept results."""
EXPIRED_PER_ENTRY: Final = 8
MIRRORED_MAX: Final = 16_384
"""Sessions plus kept results mirrored in memory, checked between write batches."""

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
    """What is kept of earlier tries of a request."""

    results: dict[int, Result]
    """By index of the op in the request."""
    body_hash: bytes | None
    is_stale: bool
    """So long after the first try a missing result no longer proves that the op was not carried out."""


class Sessions:
    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self.reset()

    def reset(self) -> None:
        """Forget the mirrors; the tablet has it all."""
        self._mirrors: dict[bytes, Session] = {}
        self._mirrored_results = 0
        self._bytes_of: dict[bytes, int] | None = None
        self._next_due_ms = 0

    def trim(self) -> None:
        """Bound the memory of the mirrors. Only between write batches, when the engine has all they say."""
        if len(self._mirrors) + self._mirrored_results > MIRRORED_MAX:
            self._mirrors = {}
            self._mirrored_results = 0

    def find(self, identity: Identity | TxnIdentity) -> Session:
        """The session of a request; one that does not exist yet belongs to the request's principal."""
        session = self._mirrors.get(identity.session) or self._load(identity.session)
        if not session.exists:
            session.principal = identity.principal
        return session

    def may_know(self, identity: Identity) -> bool:
        """Whether an earlier try of the request may have been carried out. Between write batches, and without
        a mirror: many ask this whose requests leave no session."""
        header, result = self._engine.get_many(
            [keys.session(identity.session), keys.result(identity.session, identity.sequence)]
        )
        return result is not None or (
            header is not None and identity.sequence < SessionHeader.unpack(header).floor
        )

    def _load(self, session_id: bytes) -> Session:
        """Mirror a session from the engine. That is up to date: what the write batch at hand has written of a
        session left its mirror."""
        record = self._engine.get(keys.session(session_id))
        session = Session(session_id)
        if record is not None:
            header = SessionHeader.unpack(record)
            session.exists = True
            session.floor, session.newest, session.used_ms, session.kept_bytes, session.principal = header
            session.counted_bytes = session.kept_bytes
            if header.kept_bytes > SESSION_BYTES:
                session.kept = self._load_kept(session_id)
                self._mirrored_results += len(session.kept)
        self._mirrors[session_id] = session
        return session

    def _load_kept(self, session_id: bytes) -> dict[int, tuple[int, int]]:
        start = keys.results_of(session_id)
        found = [
            (records.unpack_result(record)[0], int.from_bytes(key[-8:], "big"), len(record))
            for key, record in self._engine.scan(start, start + b"\xff" * 9)
        ]
        return {sequence: (clock_ms, byte_count) for clock_ms, sequence, byte_count in sorted(found)}

    def recall(
        self, batch: WriteBatch, session: Session, identity: Identity | TxnIdentity
    ) -> EarlierResults | Result | None:
        """What earlier tries of a request have answered, None if there were none. A result: why the request
        must not be carried out."""
        sequence, since_ms = identity.sequence, identity.since_ms
        if sequence < max(session.floor, identity.acked_below):
            return [SESSION_UNKNOWN]
        is_stale = since_ms is not None and batch.clock_ms - since_ms > batch.limits.session_lifetime_ms // 2
        if sequence not in session.kept:
            return [SESSION_UNKNOWN] if is_stale else None
        body_hash, results = self._kept(batch, session, sequence)
        if identity.body_hash is not None and body_hash is not None and identity.body_hash != body_hash:
            return [IDENTITY_MISMATCH]
        return EarlierResults(results, body_hash, is_stale)

    def _kept(
        self, batch: WriteBatch, session: Session, sequence: int
    ) -> tuple[bytes | None, dict[int, Result]]:
        """Hash of the request's body, and its results by index of the op."""
        record = batch.get(keys.result(session.session_id, sequence))
        assert record is not None, "a mirrored result has no record"
        _, body_hash, runs = records.unpack_result(record)
        return body_hash, {first + offset: result for first, run in runs for offset, result in enumerate(run)}

    def has_room(self, batch: WriteBatch, session: Session) -> bool:
        """Whether a session that does not exist yet fits under the caps."""
        limits = batch.limits
        if batch.session_bytes + SESSION_BYTES > limits.sessions_bytes_max:
            return False
        return self._usage().get(session.principal, 0) + SESSION_BYTES <= limits.session_share_bytes_max

    def open(self, batch: WriteBatch, session: Session) -> None:
        """Begin a session that does not exist yet."""
        session.exists = True
        due_ms = batch.clock_ms + batch.limits.session_lifetime_ms
        batch.writes[keys.expiry(due_ms, session.session_id)] = b""
        self._next_due_ms = min(self._next_due_ms, due_ms)

    def keep_decided(self, batch: WriteBatch, identity: TxnIdentity, result: Result) -> None:
        """Keep the result of a transaction that was carried out, whatever the caps say by now."""
        session, sequence = self.find(identity), identity.sequence
        if not session.exists:
            self.open(batch, session)
        if sequence >= session.floor:
            known: dict[int, Result] = {}
            if sequence in session.kept:
                # The mark of the request's body, which its node has left before.
                known = self._kept(batch, session, sequence)[1]
            self.keep(batch, session, sequence, identity.body_hash, runs_of(known | {0: result}))
        self.settle(batch, session, identity.acked_below, sequence)

    def keep(
        self,
        batch: WriteBatch,
        session: Session,
        sequence: int,
        body_hash: bytes | None,
        runs: list[list[Any]],
    ) -> None:
        """Keep the results of a request, `runs` as in `records.pack_result`."""
        record = records.pack_result(batch.clock_ms, body_hash, runs)
        if len(record) > batch.limits.result_bytes_max:
            slim = [[first, [records.without_values(result) for result in run]] for first, run in runs]
            record = records.pack_result(batch.clock_ms, body_hash, slim)
        batch.writes[keys.result(session.session_id, sequence)] = record
        _, replaced_bytes = session.kept.pop(sequence, (0, 0))
        session.kept[sequence] = (batch.clock_ms, len(record))
        self._mirrored_results += not replaced_bytes
        session.kept_bytes += len(record) - replaced_bytes

    def settle(self, batch: WriteBatch, session: Session, acked_below: int, sequence: int) -> None:
        """Move the floor, free what is below it or past its lifetime, count and write the header."""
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
            if clock_ms >= past_ms:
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
            batch.writes[keys.result(session.session_id, number)] = None
        self._mirrored_results -= len(sequences)
        session.kept_bytes -= byte_count

    def _count(self, batch: WriteBatch, session: Session) -> None:
        """Bring the sums up to the session's bytes."""
        grown = session.kept_bytes - session.counted_bytes
        if grown:
            usage = self._usage()
            usage[session.principal] = usage.get(session.principal, 0) + grown
            batch.session_bytes += grown
            session.counted_bytes = session.kept_bytes

    def _usage(self) -> dict[bytes, int]:
        """Bytes per principal. First built before anything of the write batch at hand was counted."""
        if self._bytes_of is None:
            usage: dict[bytes, int] = {}
            for _, record in self._engine.scan(keys.SESSION, keys.SESSION_END):
                header = SessionHeader.unpack(record)
                usage[header.principal] = usage.get(header.principal, 0) + header.kept_bytes
            self._bytes_of = usage
        return self._bytes_of

    def expire(self, batch: WriteBatch) -> None:
        """Remove sessions whose lifetime has passed, at most `EXPIRED_PER_ENTRY` looked at.

        A session has one `e` record. It is due a lifetime after the session's first command; a session
        that was used since then gets a later one."""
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
            session = self._mirrors.get(session_id) or self._load(session_id)
            again_ms = session.used_ms + batch.limits.session_lifetime_ms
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
        # Stays as the mirror of nothing: until the write batch is written the engine still has the session.
        self._mirrors[session.session_id] = Session(session.session_id)


def runs_of(by_index: dict[int, Result]) -> list[list[Any]]:
    """Results by index of their op, as `keep` takes them."""
    runs: list[list[Any]] = []
    for index in sorted(by_index):
        if runs and index == runs[-1][0] + len(runs[-1][1]):
            runs[-1][1].append(by_index[index])
        else:
            runs.append([index, [by_index[index]]])
    return runs
