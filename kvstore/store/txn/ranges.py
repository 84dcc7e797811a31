"""Counts the keys in the ranges that transactions compare. The key index answers, if the tablet has one."""

from collections.abc import Iterable
from itertools import islice
from typing import TYPE_CHECKING, Final

from kvstore.spans import Span, Spans
from kvstore.store.format import records
from kvstore.store.format.keys import HEAD, HEAD_END
from kvstore.store.key_index import tree, update
from kvstore.store.kv import changes
from kvstore.store.slices import Steps
from kvstore.store.write_batch import WriteBatch

if TYPE_CHECKING:
    from kvstore.store.machine import Machine

QUERY_WORK_MAX: Final = 10_000
"""A query cannot pause, so it gives up after looking at about this many keys, or as many changes."""
_SPAN_WORK: Final = 32
"""A look-up in the index, or a seek, takes as long as looking at this many keys."""


def count_in_batch(batch: WriteBatch, spans: Iterable[Span], count_max: int) -> Steps[int]:
    yield from update.settle(batch)
    total = 0
    for start, end in spans:
        if (indexed := tree.count(batch.get, start, end)) is not None:
            total += indexed
        else:
            for _ in batch.long_scan(*_heads_of(start, end)):
                total += 1
                if total >= count_max:
                    break
                if batch.spend(1):
                    yield
        if batch.spend(_SPAN_WORK):
            yield
    return min(total, count_max)


def count_for_query(machine: Machine, ranges: Iterable[tuple[list[Span], int]]) -> list[int] | None:
    """Counts each list of spans, up to its maximum. Returns None if that is too much work."""
    engine, work_left, counts = machine.engine, QUERY_WORK_MAX, []
    for spans, count_max in ranges:
        total = 0
        for start, end in spans:
            if (found := tree.count(engine.get, start, end)) is None:
                found = sum(1 for _ in islice(engine.scan(*_heads_of(start, end)), min(count_max, work_left)))
                work_left -= found
            total += found
            work_left -= _SPAN_WORK
            if work_left <= 0:
                return None
        counts.append(min(total, count_max))
    return counts


def has_same_keys(machine: Machine, spans: Spans, since: int) -> bool:
    """Whether it is certain that no key of the spans was created or deleted after the revision `since`, which
    must be readable and below the newest."""
    work_left = QUERY_WORK_MAX
    for first_revision, _, record in changes.records_from(machine.engine, since + 1, 0, machine.revision):
        for change in records.unpack_changes(first_revision, record):
            is_overwrite = change.kind == records.CHANGE_PUT and change.old
            if change.revision > since and not is_overwrite and change.key and change.key in spans:
                return False
            work_left -= 1
        if work_left <= 0:
            return False
    return not machine.transient.may_have_had_any(spans, since)


def _heads_of(start: bytes, end: bytes | None) -> tuple[bytes, bytes]:
    return HEAD + start, HEAD_END if end is None else HEAD + end
