"""Where a peek's search goes on, in one tablet."""

import pytest
from msgspec.structs import replace

from kvstore.store import commands
from kvstore.store.outages import Outage
from kvstore.store.queues import queries
from kvstore.store.queues.layout import Hold, Layout, decoded, encoded
from kvstore.store.queues.ops import Append, TakeInTurn
from kvstore.store.queues.queries import Peek
from tests.support.tablets import Tablet, make_engines

NAME, PAGE, TTL_MS = b"q", 20, 1_000
KEYS = Layout(NAME)


@pytest.fixture
def tablet(tmp_path, monkeypatch):
    monkeypatch.setattr(queries, "HOLDS_SEARCHED_MAX", PAGE)
    return Tablet(make_engines("memory"), str(tmp_path / "tablet"))


def hold_jobs(tablet, deliveries_max=0):
    """Hold two pages of jobs, with a due one behind them. Return their ids."""
    tablet.run(*[Append(NAME, b"held", 0, 0, b"")] * 2 * PAGE, Append(NAME, b"due", TTL_MS + 1, 0, b""))
    ids = [tablet.run(TakeInTurn(NAME, bytes(12), TTL_MS, deliveries_max))[0][1] for _ in range(2 * PAGE)]
    tablet.clock_ms += 2 * TTL_MS
    return ids


def peek(tablet, first=(0, 0)):
    return tablet.machine.query(Peek(NAME, tablet.clock_ms, *first))


@pytest.mark.parametrize("shift_ms", [None, -1, 900], ids=["missing", "earlier", "later"])
def test_pages_follow_the_deadlines_even_if_a_hold_was_copied_wrongly(tablet, shift_ms):
    key = KEYS.hold(hold_jobs(tablet)[PAGE - 1])
    hold = decoded(tablet.value(key), Hold)
    if shift_ms is None:
        tablet.run(commands.delete(key))
    else:
        tablet.put(key, encoded(replace(hold, due_ms=hold.due_ms + shift_ms)))
    tablet.run(Outage(5 * TTL_MS))
    last = peek(tablet, peek(tablet, peek(tablet).following).following)
    assert (last.value, last.following) == (b"due", None)


def test_a_peek_does_not_search_through_jobs_that_have_used_up_their_deliveries(tablet):
    hold_jobs(tablet, deliveries_max=1)
    tablet.run(Outage(1))
    assert peek(tablet).following is None
