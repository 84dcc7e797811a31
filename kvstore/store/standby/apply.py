"""Applies the ops that feed a standby and promote it.

A cut reaches the shards in three steps. Its rows are *staged* in their shards, where no reader sees them.
Then one entry *commits* the cut to the *ledger*, a record in one shard that holds the progress of the whole
standby. Only then are the staged rows *drained*: moved into the visible keys. So whenever the mirror stops,
every shard can reach the ledger's cut, and none is beyond it.

A mirror works in an *epoch*, which it claims from the ledger. Only the newest epoch can commit, and none
after `Promote`. Rows that an earlier epoch has not committed are dropped, so late ops do no harm.

A shard refuses reads while it has drained only a part of a cut. Nothing expires on a standby: keys and leases
are deleted when the source deletes them. Until the promotion, a mirrored lease has no deadline and does not
know which shards have its keys, and held items of queues keep their deadlines by the source's clocks.
"""

from typing import Final

import msgspec
from msgspec.structs import replace

from kvstore.backup_format.changes import clocks_by_key
from kvstore.store import outage_spans
from kvstore.store.format import keys, records
from kvstore.store.format.records import CHANGE_DELETE, NO_ATTRIBUTES, Attributes
from kvstore.store.kv import attachments, large_values, mvcc
from kvstore.store.kv.attachments import LeaseRecord, find_lease, set_lease_deadline, write_lease
from kvstore.store.leases import apply as leases
from kvstore.store.leases.ops import ATTACH, PLACEHOLDER_TTL_MS
from kvstore.store.leftovers import has_visible_keys
from kvstore.store.ops import applies, apply_op
from kvstore.store.queues import hold_index
from kvstore.store.queues.layout import HOLDS, hold_in
from kvstore.store.queues.stored import adopt_hold
from kvstore.store.results import OK, Ok
from kvstore.store.slices import BYTES_PER_WORK, Steps, steps_of
from kvstore.store.standby import ops, revisions, state
from kvstore.store.standby.state import FOLLOWING, Standby, StandbyLedger, StoredCut, generation_of, ledger_of
from kvstore.store.write_batch import WriteBatch

HOLD_MS: Final = 5_000
"""Another mirror may take over once the current one has been silent this long."""
RECORDS_MAX: Final = 10_000
BYTES_MAX: Final = 8 << 20
"""One op reads at most `RECORDS_MAX` records and about this many bytes from a range. `DrainGrouped` also
stops once it has replaced this many bytes of old values."""
HEADROOM: Final = 1 << 26
"""A standby keeps its revisions above those of its source. Whenever the source's revision catches up, the
standby's revision jumps to this far above it."""

_decode_row = msgspec.msgpack.Decoder(ops.Row).decode


# ---- the ledger ----------------------------------------------------------------------------------


@applies(ops.ClaimOverLeftovers)
@applies(ops.ClaimEpoch)
def _apply_claim(batch: WriteBatch, op: ops.ClaimEpoch) -> ops.LedgerResult:
    ledger = ledger_of(batch.get(keys.LEDGER))
    if ledger is None and _begin(batch, op):
        ledger = StandbyLedger(batch.restoring.standby.id, op.source_id, op.source, op.mirror)
    if ledger is not None and may_claim(ledger, op, batch.clock_ms):
        epoch = max(ledger.epoch + 1, op.epoch_min)
        _write_ledger(batch, replace(ledger, mirror=op.mirror, epoch=epoch, seen_ms=batch.clock_ms))
    return ops.LedgerResult(OK, batch.get(keys.LEDGER))


def may_claim(ledger: StandbyLedger, op: ops.ClaimEpoch, clock_ms: int) -> bool:
    is_free = ledger.mirror == op.mirror or ledger.seen_ms + HOLD_MS <= clock_ms
    return is_free and not ledger.is_promoted and ledger.source_id == op.source_id


@applies(ops.Commit)
def _apply_commit(batch: WriteBatch, op: ops.Commit) -> ops.LedgerResult:
    ledger = ledger_of(batch.get(keys.LEDGER))
    if ledger is not None and may_commit(ledger, op.epoch):
        cut, mark = ledger.cut, ops.mark_of(op.epoch, op.batch)
        if op.facts is not None and (cut is None or cut.mark < mark):
            cut = StoredCut(mark, ops.CutFacts(*op.facts), op.position, op.records)
            _pass_clock(batch, cut.facts)
        _write_ledger(batch, replace(ledger, cut=cut, seen_ms=batch.clock_ms))
    return ops.LedgerResult(OK, batch.get(keys.LEDGER))


def may_commit(ledger: StandbyLedger, epoch: int) -> bool:
    return ledger.epoch == epoch and not ledger.is_promoted


@applies(ops.Promote)
def _apply_promote(batch: WriteBatch, op: ops.Promote) -> ops.LedgerResult:
    ledger = ledger_of(batch.get(keys.LEDGER))
    if ledger is not None and ledger.cut is not None:
        _write_ledger(batch, replace(ledger, is_promoted=True))
    return ops.LedgerResult(OK, batch.get(keys.LEDGER))


def _write_ledger(batch: WriteBatch, ledger: StandbyLedger) -> None:
    batch.writes[keys.LEDGER] = state.pack(ledger)


def _pass_clock(batch: WriteBatch, facts: ops.CutFacts) -> None:
    """Moves the shard's clock ahead of the source's clock by the lifetime of a session. After a promotion, a
    client may retry a write here that the source had already applied and mirrored. With the clock moved, that
    retry is refused as too old instead of being applied twice."""
    batch.clock_ms = max(batch.clock_ms, facts.clock_ms + batch.limits.session_lifetime_ms)
    outage_spans.forget(batch)


# ---- each shard ----------------------------------------------------------------------------------


@applies(ops.StandbyOverLeftovers)
@applies(ops.BeginStandby)
def _apply_begin(batch: WriteBatch, op: ops.BeginStandby) -> ops.StandbyResult:
    _begin(batch, op)
    return _result(batch)


def _begin(batch: WriteBatch, op: ops.BeginStandby | ops.ClaimEpoch) -> bool:
    """Makes an unused shard a standby. Returns whether the shard is a standby now."""
    own = batch.restoring.standby
    takes_leftovers = isinstance(op, ops.StandbyOverLeftovers | ops.ClaimOverLeftovers)
    has_keys = batch.key_count and (not takes_leftovers or has_visible_keys(batch.scan))
    is_used = has_keys or batch.intents.locks or batch.intents.spans or batch.restoring.has_barrier
    if own.phase == state.OFF and own.id != op.id and not is_used:
        batch.restoring.write_standby(batch, Standby(op.id, FOLLOWING, op.source))
        hold_index.reset(batch)
    return batch.restoring.standby.phase == FOLLOWING


def _follows(batch: WriteBatch, standby_id: bytes) -> bool:
    own = batch.restoring.standby
    return own.phase == FOLLOWING and own.id == standby_id


def _result(batch: WriteBatch, has_more: bool = False) -> ops.StandbyResult:
    return ops.StandbyResult(OK, batch.get(keys.STANDBY), has_more)


@applies(ops.Stage)
def _apply_stage(batch: WriteBatch, op: ops.Stage) -> Steps[ops.StandbyResult]:
    if _follows(batch, op.id) and op.mark > batch.restoring.standby.mark:
        for place, row in op.rows:
            packed = state.pack(row)
            batch.writes[keys.staged(op.mark, place, _decode_row(packed).home)] = packed
            if batch.spend(2 + len(packed) // BYTES_PER_WORK):
                yield
    return _result(batch)


@applies(ops.StageNext)
def _apply_stage_next(batch: WriteBatch, op: ops.StageNext) -> Steps[ops.StandbyResult]:
    own = batch.restoring.standby
    if _follows(batch, op.id) and continues(own, op.mark):
        yield from steps_of(_apply_stage(batch, op))
        fed_cut = op.mark if op.ends_cut else own.fed_cut
        batch.restoring.write_standby(batch, replace(own, fed=op.mark, fed_cut=fed_cut))
    return _result(batch)


def continues(own: Standby, mark: bytes) -> bool:
    """Whether `mark` is the very next batch for this shard, and all earlier cuts are drained. That is false
    for a repeated batch, and if the shard has lost batches by being set back to a snapshot of its disks."""
    is_drained = not own.fed_cut or own.staged_from >= keys.staged_end(own.fed_cut)
    return is_drained and int.from_bytes(mark, "big") == int.from_bytes(max(own.fed, own.mark), "big") + 1


@applies(ops.DrainGrouped)
@applies(ops.Drain)
def _apply_drain(batch: WriteBatch, op: ops.Drain) -> Steps[ops.StandbyResult]:
    own, end = batch.restoring.standby, keys.staged_end(op.mark)
    if not _follows(batch, op.id) or own.staged_from >= end or op.mark < own.mark:
        return _result(batch)
    # The fields of an applied op are plain lists.
    facts = None if op.facts is None else ops.CutFacts(*op.facts)
    if op.mark > own.mark:
        if isinstance(op, ops.DrainGrouped):
            if facts is None:
                own = replace(own, fed=op.mark)
            elif own.fed and not own.has_batch(op.mark):
                own = replace(own, need=state.NEEDS_CLAIM)
        own = _begin_drain(batch, replace(own, mark=op.mark), facts)
    if own.sweep_from is not None:
        own = replace(own, sweep_from=(yield from _clear(batch, own.sweep_from)))
    if own.sweep_from is None:
        found, following = yield from _page(batch, own.staged_from or keys.STAGED, end)
        if isinstance(op, ops.DrainGrouped) and facts is not None:
            following = yield from _drain_grouped(batch, own.id, found, following, facts)
        else:
            for record_key, record in found:
                batch.writes[record_key] = None
                if facts is not None:
                    _apply_row(batch, own.id, record_key, _decode_row(record), facts)
                if batch.spend():
                    yield
        own = replace(own, staged_from=following or end)
    has_more = own.staged_from < end
    if facts is not None and not has_more:
        own = replace(own, is_torn=False, cut_ms=facts.time_ms)
        if facts.is_full:
            # A full copy writes etcd's keys without logging changes, so a watch would miss them. `skip_to`
            # marks all earlier revisions as compacted, which ends the watches with an error. Skip two
            # revisions, so that this also ends a watch that is waiting for the very next revision.
            batch.skip_to(batch.revision + 2)
    batch.restoring.write_standby(batch, own)
    return _result(batch, has_more)


def _drain_grouped(
    batch: WriteBatch,
    standby_id: bytes,
    page: list[tuple[bytes, bytes]],
    following: bytes | None,
    facts: ops.CutFacts,
) -> Steps[bytes | None]:
    """Applies a page of staged rows. Returns the record key at which the next op continues: `following`, or
    an earlier one if only a part of the page was applied."""
    rows: list[ops.Row] = []
    replaced_bytes = 0
    for record_key, record in page:
        if replaced_bytes >= BYTES_MAX:
            following = record_key
            break
        rows.append(row := _decode_row(record))
        if isinstance(row, ops.KeyRow):
            replaced_bytes += len(batch.head(keys.HEAD + row.key) or b"")
        if batch.spend():
            yield
    if following is not None and not facts.is_full and (count := revisions.whole_count(rows)) < len(rows):
        rows, following = rows[:count], page[count][0]
    for (record_key, _), row in zip(page, rows, strict=False):
        batch.writes[record_key] = None
        if isinstance(row, ops.LeaseRow):
            _apply_row(batch, standby_id, record_key, row, facts)
            if batch.spend():
                yield
    for group in revisions.grouped([row for row in rows if isinstance(row, ops.KeyRow)]):
        batch.share_revision(True)
        for row in group:
            _write_key(batch, standby_id, row, facts.is_full)
            if row.origin is not None and row.value is not None:
                mvcc.set_origin(batch, row.key, *row.origin)
            if batch.spend():
                yield
    batch.share_revision(False)
    return following


def _begin_drain(batch: WriteBatch, own: Standby, facts: ops.CutFacts | None) -> Standby:
    if facts is None:
        return replace(own, need=min(own.need, state.NEEDS_COPY))
    _pass_clock(batch, facts)
    if batch.revision <= facts.revision:
        batch.skip_to(facts.revision + HEADROOM)
    if facts.is_full:
        need = state.WHOLE if own.need == state.NEEDS_COPY else own.need
        return replace(own, is_torn=True, sweep_from=keys.HEAD, need=need)
    return replace(own, is_torn=True, sweep_from=keys.LEASE if facts.leases_from else None)


def _clear(batch: WriteBatch, start: bytes) -> Steps[bytes | None]:
    """Deletes one page of keys or, once they are gone, of leases. Returns the record key at which to
    continue, or None at the end."""
    if start < keys.LEASE:
        found, following = yield from _page(batch, start, keys.HEAD_END)
        for record_key, head in found:
            mvcc.remove(batch, record_key[1:], CHANGE_DELETE, head)
            if batch.spend():
                yield
        if found:
            return following or keys.LEASE
    found, following = yield from _page(batch, max(start, keys.LEASE), keys.LEASE_END)
    for record_key, record in found:
        leases.end(batch, record_key[len(keys.LEASE) :], LeaseRecord.unpack(record), leases.REVOKED)
        if batch.spend():
            yield
    return following


def _page(
    batch: WriteBatch, start: bytes, end: bytes
) -> Steps[tuple[list[tuple[bytes, bytes]], bytes | None]]:
    """Returns the first records of a range, and the key of the next one if there is one."""
    found: list[tuple[bytes, bytes]] = []
    byte_count = 0
    for record_key, record in batch.long_scan(start, end):
        if len(found) == RECORDS_MAX or byte_count >= BYTES_MAX:
            return found, record_key
        found.append((record_key, record))
        byte_count += len(record_key) + len(record)
        if batch.spend(1):
            yield
    return found, None


def _apply_row(
    batch: WriteBatch, standby_id: bytes, record_key: bytes, row: ops.Row, facts: ops.CutFacts
) -> None:
    if isinstance(row, ops.KeyRow):
        _write_key(batch, standby_id, row, facts.is_full)
    elif keys.staged_batch(record_key) >= facts.leases_from:
        _write_lease(batch, standby_id, row)


def _write_key(batch: WriteBatch, standby_id: bytes, row: ops.KeyRow, is_full: bool) -> None:
    """Writes or deletes a mirrored key. etcd's clients order their locks and queues by revisions, so etcd's
    keys keep their create revision and version. In a full copy they keep their revision too; later changes
    get new revisions in the source's order."""
    record_key = keys.HEAD + row.key
    old = batch.head(record_key)
    if row.value is None:
        if old is not None:
            mvcc.remove(batch, row.key, CHANGE_DELETE, old)
        return
    lease = row.lease and keys.number(generation_of(standby_id, row.lease)) + row.lease
    attributes = Attributes(row.content_type, lease, row.ttl_ms and batch.clock_ms + row.ttl_ms)
    if attributes == NO_ATTRIBUTES:
        attributes = NO_ATTRIBUTES
    if row.numbers is None:
        mvcc.write_head(batch, row.key, old, row.value, attributes)
        return
    revision, create_revision, version = row.numbers
    attributes = Attributes(None, lease, None)
    if is_full and old is None and revision <= batch.revision:
        batch.count_created(row.key)
        if lease is not None:
            attachments.attach(batch, lease, row.key)
        head = records.pack_head(revision, create_revision, version, row.value, attributes)
        batch.set_head(record_key, head)
        large_values.separate(batch, row.key, head)
    else:
        mvcc.write_head(batch, row.key, old, row.value, attributes)
        mvcc.set_origin(batch, row.key, create_revision, version)


def _write_lease(batch: WriteBatch, standby_id: bytes, row: ops.LeaseRow) -> None:
    if (old := find_lease(batch, row.lease_id)) is not None:
        leases.end(batch, row.lease_id, old, leases.REVOKED)
    if row.ttl_ms is not None:
        generation = generation_of(standby_id, row.lease_id)
        write_lease(batch, row.lease_id, LeaseRecord(generation, row.ttl_ms, 0, False, 0))
        if row.owner is not None:
            batch.writes[keys.LEASE_OWNER + row.lease_id] = row.owner


# ---- the promotion -------------------------------------------------------------------------------


@applies(ops.Adopt)
def _apply_adopt(batch: WriteBatch, op: ops.Adopt) -> Steps[Ok]:
    for lease_id, shard in op.uses if _follows(batch, op.id) else ():
        generation = generation_of(op.id, lease_id)
        if find_lease(batch, lease_id) is None:
            _start_lease(batch, lease_id, LeaseRecord(generation, PLACEHOLDER_TTL_MS, 0, False, 0))
        yield from apply_op(batch, [ATTACH, lease_id, generation, shard])
    return Ok(OK)


@applies(ops.EndRenewingHolds)
@applies(ops.EndStandby)
def _apply_end(batch: WriteBatch, op: ops.EndStandby) -> Steps[ops.StandbyResult]:
    if not _follows(batch, op.id):
        return _result(batch)
    own = batch.restoring.standby
    if op.revision is None:
        batch.writes[keys.LEDGER] = None
        batch.restoring.write_standby(batch, Standby(own.id))
        return _result(batch)
    start = own.sweep_from or keys.HEAD + HOLDS
    if start < keys.LEASE and (following := (yield from _start_holds(batch, start, op))):
        batch.restoring.write_standby(batch, replace(own, sweep_from=following))
        return _result(batch, True)
    found, following = yield from _page(batch, max(start, keys.LEASE), keys.LEASE_END)
    for record_key, record in found:
        if not (lease := LeaseRecord.unpack(record)).deadline_ms:
            _start_lease(batch, record_key[len(keys.LEASE) :], lease)
        if batch.spend():
            yield
    if following is None:
        batch.skip_to(max(op.revision, batch.revision + 1))
        own = replace(own, phase=state.PROMOTED)
    batch.restoring.write_standby(batch, replace(own, sweep_from=following))
    return _result(batch, following is not None)


def _start_holds(batch: WriteBatch, start: bytes, op: ops.EndStandby) -> Steps[bytes | None]:
    """Converts the deadlines of one page of held queue items from the source's clocks to this shard's.
    Returns the record key at which to continue, or None at the end."""
    found, following = yield from _page(batch, start, keys.HEAD + HOLDS + b"\xff")
    clock_of = clocks_by_key(op.clocks)
    for record_key, head in found:
        key, value = record_key[1:], records.value_and_attributes(head, batch)[0]
        clock_ms = clock_of(key)
        if isinstance(op, ops.EndRenewingHolds) and (hold := hold_in(key, value)):
            clock_ms = hold.copied_at_ms(clock_ms)
        adopt_hold(batch, key, value, clock_ms)
        if batch.spend():
            yield
    return following


def _start_lease(batch: WriteBatch, lease_id: bytes, lease: LeaseRecord) -> None:
    due_ms = batch.clock_ms + lease.ttl_ms
    set_lease_deadline(batch, lease_id, lease, due_ms)
