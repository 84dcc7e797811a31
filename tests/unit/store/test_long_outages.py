"""A long outage uses up no identity of a retry, no history and no pin."""

from kvstore.store import commands, outage_spans
from kvstore.store.commands import RequestIdentity
from kvstore.store.kv import compaction
from kvstore.store.kv.ops import CompactHistory
from kvstore.store.long_outages import LongOutage
from kvstore.store.restore.ops import BeginRestore
from kvstore.store.results import OK, SESSION_UNKNOWN
from kvstore.store.stream.ops import PinChanges
from tests.support.tablets import Tablet

MINUTE = 60_000
HOUR = 60 * MINUTE


def fail_for(tablet: Tablet, length_ms: int) -> None:
    tablet.clock_ms += length_ms
    tablet.run(LongOutage(length_ms))


def serve_for(tablet: Tablet, length_ms: int) -> None:
    tablet.clock_ms += length_ms
    tablet.run(CompactHistory(0))


def incr(tablet: Tablet, sequence: int, since_ms: int | None = None) -> tuple[bool, int]:
    result = tablet.run_as(RequestIdentity(b"s", sequence, since_ms=since_ms), commands.incr(b"n"))
    return result.replayed, result.results[0][0]


def test_a_result_is_kept_for_its_lifetime_of_service(tablet: Tablet) -> None:
    incr(tablet, 1)
    for _ in range(3):
        serve_for(tablet, 3 * MINUTE)
        fail_for(tablet, HOUR)
    incr(tablet, 2)
    assert incr(tablet, 1) == (True, OK)
    serve_for(tablet, 2 * MINUTE)
    incr(tablet, 3)
    assert incr(tablet, 1) == (False, OK)
    serve_for(tablet, 11 * MINUTE)
    assert not tablet.machine.meta.session_bytes


def test_a_first_try_from_before_the_outage_is_not_too_old_by_it(tablet: Tablet) -> None:
    since_ms = tablet.clock_ms
    fail_for(tablet, HOUR)
    assert incr(tablet, 1, since_ms) == (False, OK)
    serve_for(tablet, 6 * MINUTE)
    assert incr(tablet, 2, since_ms) == (False, SESSION_UNKNOWN)


def test_after_a_restore_a_retry_from_the_old_cluster_is_too_old_despite_outages(tablet: Tablet) -> None:
    since_ms = tablet.clock_ms + 1
    fail_for(tablet, HOUR)
    tablet.run(BeginRestore(b"id", 900, since_ms))
    assert outage_spans.read(tablet.machine.engine.get) == []


def test_history_ages_only_while_the_shard_serves(tablet: Tablet) -> None:
    for value in (b"1", b"2", b"3"):
        tablet.put(b"k", value)
    fail_for(tablet, HOUR)
    serve_for(tablet, 9 * MINUTE)
    assert tablet.value(b"k", 1) == b"1"
    serve_for(tablet, 2 * MINUTE)
    assert tablet.machine.compacted > 1


def test_only_the_pins_in_force_are_extended(tablet: Tablet) -> None:
    tablet.run(PinChanges(b"living", 0, 2 * MINUTE), PinChanges(b"dead", 0, 1))
    serve_for(tablet, MINUTE)
    fail_for(tablet, HOUR)
    pins = compaction.change_reader_pins(tablet.machine.engine.get, tablet.clock_ms)
    assert pins == {b"living": (0, tablet.clock_ms + MINUTE)}


def test_many_brief_outages_push_out_a_long_one_only_when_it_no_longer_matters(tablet: Tablet) -> None:
    def lengths() -> list[int]:
        return [end - start for start, end in outage_spans.read(tablet.machine.engine.get)]

    fail_for(tablet, HOUR)
    for _ in range(2 * outage_spans.SPANS_MAX):
        fail_for(tablet, 3_000)
    assert lengths() == [HOUR] + [3_000] * (outage_spans.SPANS_MAX - 1)
    serve_for(tablet, 11 * MINUTE)
    fail_for(tablet, 3_000)
    assert lengths() == [3_000] * outage_spans.SPANS_MAX
