"""The metrics of the work queues in the shards that this node leads.

They are read from the tablets at each scrape, so that puts and takes pay nothing for them. The bounds are for
the whole node, however many shards it leads.
"""

from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from heapq import nlargest
from typing import Final, NamedTuple

from kvstore.errors import Fatal, KvError
from kvstore.node.replication.replica import Replica
from kvstore.node.telemetry.metrics import NodeMetrics
from kvstore.reserved import is_queue_key, prefix_end
from kvstore.store.kv.queries import CountKeys, Row, Scan
from kvstore.store.queues.layout import SUMMARIES, Layout, Summary, decoded, name_in
from kvstore.store.queues.order import Due
from kvstore.store.queues.queries import CountEnded, Front, extended_holds, holds, running_until_ms

SEEN_MAX: Final = 2000
"""One scrape looks at this many queues at most. Each shard gets an equal share of what the earlier shards
have left."""
REPORTED_MAX: Final = 100
"""Only this many queues get metrics: those with the most items."""
RETURNED_COUNTED_MAX: Final = 5000
"""One scrape counts at most this many items whose hold or delay has ended, divided equally among the queues.
Further ones are reported as held."""
HOLDS_COUNTED_MAX: Final = 3000
"""One scrape looks at this many held items, to tell running from delayed ones. In each queue it begins with
those whose hold or delay ends first."""


class _Queue(NamedTuple):
    name: bytes
    summary: Summary
    replica: Replica

    def item_count(self) -> int:
        return self.summary.fresh_count + self.summary.hold_count + self.summary.dead_count

    def may_have_due(self) -> bool:
        return self.summary.may_have_due(self.replica.known_clock_ms)

    def extended(self, limit: int) -> list[Due]:
        """The holds that are past their stored deadline, and last because of an outage."""
        engine, clock_ms = self.replica.machine.engine, self.replica.known_clock_ms
        return extended_holds(engine, Layout(self.name), clock_ms, limit) if self.may_have_due() else []


def fill_queues(metrics: NodeMetrics, replicas: Iterable[Replica], unix_ms: int) -> None:
    metrics.queue_items.cells.clear()
    metrics.queue_oldest_seconds.cells.clear()
    metrics.queue_held_items.cells.clear()
    metrics.queue_running_seconds.cells.clear()
    # Leave out standbys, where deadlines refer to the source's clocks and would give wrong counts.
    led = [each for each in replicas if each.led_term is not None and not each.machine.is_standby]
    seen, room, has_more = list[_Queue](), SEEN_MAX, False
    for at, replica in enumerate(led):
        with _if_readable(replica):
            limit = max(1, room // (len(led) - at))
            page = replica.machine.query(Scan(SUMMARIES, prefix_end(SUMMARIES), {"limit": limit}))
            room, has_more = room - len(page.rows), has_more or page.has_more
            seen += _queues_in(replica, page.rows)
    metrics.queue_metrics_truncated.of().value = has_more or len(seen) > REPORTED_MAX
    reported = nlargest(REPORTED_MAX, seen, key=_Queue.item_count)
    returned_max = RETURNED_COUNTED_MAX // max(1, sum(map(_Queue.may_have_due, reported)))
    room = HOLDS_COUNTED_MAX
    for at, queue in enumerate(sorted(reported, key=lambda each: each.summary.hold_count)):
        with _if_readable(queue.replica):
            limit = room // (len(reported) - at)
            extended = queue.extended(limit)
            held_count = _report(metrics, queue, len(extended), returned_max, unix_ms)
            room -= _report_held(metrics, queue, extended, held_count, limit)


@contextmanager
def _if_readable(replica: Replica) -> Iterator[None]:
    """A shard that is being restored or is damaged must not fail the scrape."""
    try:
        with suppress(KvError):
            yield
    except Fatal as error:
        replica.read_failed(error)


def _queues_in(replica: Replica, rows: Iterable[Row]) -> Iterator[_Queue]:
    for row in rows:
        if is_queue_key(row.key) and (summary := decoded(row.value, Summary)) and summary.has_items:
            yield _Queue(name_in(row.key), summary, replica)


def _report(metrics: NodeMetrics, queue: _Queue, extended_count: int, returned_max: int, unix_ms: int) -> int:
    """Returns the number of held items."""
    name, summary, replica = queue
    clock_ms = replica.known_clock_ms
    returned = replica.machine.query(CountEnded(name, clock_ms, returned_max)) if queue.may_have_due() else 0
    if returned is None:
        start, end = map(Layout(name).due, (summary.floor_ms, clock_ms + 1))
        overdue_count = replica.machine.query(CountKeys(start, end, {"limit": returned_max})).count
        returned = max(0, overdue_count - extended_count)
    waited_ms = replica.machine.query(Front(name, clock_ms, False)).waited_ms(clock_ms, unix_ms)
    label = name.decode("utf-8", "replace")
    metrics.queue_items.of(label, "waiting").value = summary.fresh_count + returned
    metrics.queue_items.of(label, "held").value = summary.hold_count - returned
    metrics.queue_items.of(label, "dead").value = summary.dead_count
    metrics.queue_oldest_seconds.of(label).value = waited_ms / 1000
    return summary.hold_count - returned


def _report_held(
    metrics: NodeMetrics, queue: _Queue, extended: list[Due], held_count: int, limit: int
) -> int:
    """Returns how many holds it has looked at."""
    engine, clock_ms, layout = queue.replica.machine.engine, queue.replica.known_clock_ms, Layout(queue.name)
    count = max(0, min(limit, held_count) - len(extended))
    seen = [*extended, *holds(engine, layout, (clock_ms + 1, 0), running_until_ms(clock_ms), count)]
    ages_ms = [hold.age_ms(clock_ms) or 0 for _, hold in seen if hold.secret]
    uncounted = held_count - limit if len(seen) == limit else 0
    label = queue.name.decode("utf-8", "replace")
    metrics.queue_held_items.of(label, "running").value = len(ages_ms)
    metrics.queue_held_items.of(label, "delayed").value = held_count - len(ages_ms) - uncounted
    metrics.queue_held_items.of(label, "uncounted").value = uncounted
    metrics.queue_running_seconds.of(label).value = max(ages_ms, default=0) / 1000
    return len(seen)
