"""Remembers when a shard's latest long outages were (`long_outages.py`).

Sessions and history store times of the shard clock. To get their age, subtract `ms_since` too.
"""

from collections.abc import Callable
from typing import TYPE_CHECKING, Final

import msgspec

from kvstore.store.format import keys

if TYPE_CHECKING:
    from kvstore.store.write_batch import WriteBatch

SPANS_MAX: Final = 16
"""The most outages that a shard remembers. A forgotten one counts as ordinary time again. So forgetting can
only raise an age and never lower it, which `sessions.py` relies on."""

Spans = list[tuple[int, int]]
"""The start and end of each outage on the shard clock, oldest first."""

_decode = msgspec.msgpack.Decoder(Spans).decode


def read(get: Callable[[bytes], bytes | None]) -> Spans:
    record = get(keys.LONG_OUTAGES)
    return [] if record is None else _decode(record)


def ms_since(spans: Spans, since_ms: int) -> int:
    """How much of the outages lies after `since_ms`."""
    return sum([end - max(start, since_ms) for start, end in spans if end > since_ms])


def add(batch: WriteBatch, length_ms: int) -> None:
    """Notes an outage that ends now. If the list is full, it drops one that is too old to matter, or else the
    shortest."""
    spans, clock_ms = read(batch.get), batch.clock_ms
    spans.append((max(clock_ms - length_ms, spans[-1][1] if spans else 0), clock_ms))
    if len(spans) > SPANS_MAX:
        ended_ms = spans[0][1]
        age_ms = clock_ms - ended_ms - ms_since(spans, ended_ms)
        is_old = age_ms > max(batch.limits.session_lifetime_ms, batch.limits.history_ms)
        spans.remove(spans[0] if is_old else min(spans, key=lambda span: span[1] - span[0]))
    batch.writes[keys.LONG_OUTAGES] = msgspec.msgpack.encode(spans)


def forget(batch: WriteBatch) -> None:
    """For a shard that takes over from another cluster, whose clients' retries must all count as too old."""
    if batch.get(keys.LONG_OUTAGES) is not None:
        batch.writes[keys.LONG_OUTAGES] = None
