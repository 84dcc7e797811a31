"""Watches lose nothing, repeat nothing and never go back: schedules on whole clusters.

Each schedule passes on the real code, and must fail without its guard: here, or with a planted bug that
names it.
"""

import json
from collections.abc import Callable
from typing import Any

import msgspec
import pytest

from kvstore.base.config.settings import History
from kvstore.errors import Compacted
from kvstore.node.disk.maintenance import MaintenanceSettings
from kvstore.node.replication.routing.router import Router
from kvstore.node.watch import positions
from kvstore.node.watch.events import Event
from kvstore.node.watch.feed import Feed, LogCursor
from kvstore.node.watch.watcher import Watcher
from kvstore.raft.messages import AppendRequest
from kvstore.service.keys.scans import Scan
from kvstore.service.keys.watch import Watching
from kvstore.store.kv.queries import Changes, Revision
from kvstore.types import NodeId
from tests.sim.planted.guards import Remove
from tests.sim.stages.script import N1, N2, N3, Script
from tests.sim.stages.watch_stream import Stream
from tests.support.shares import few


def started(history: int = 100_000, nodes: int = 3) -> Script:
    script = Script(
        nodes=nodes,
        edit=lambda config: msgspec.structs.replace(config, history=History(revisions=history, minutes=10.0)),
    )
    script.cluster.maintenance = MaintenanceSettings(
        memory_log_bytes_max=2_000,
        unflushed_bytes_max=1_000,
        flush_after_s=0.5,
        segments_max=1,
        kept_bytes_max=0,
    )
    script.start()
    script.lead(N1)
    script.run(1.0)
    return script


def put_all(script: Script, *values: str, at: NodeId = N1, key: str = "a") -> None:
    for value in values:
        assert script.put(at, key, value).status in (200, 201)
    script.run(0.2)


def numbers(start: int, end: int) -> list[str]:
    return [str(number) for number in range(start, end)]


# --- 24: history is compacted while a reader is slow


def history_goes_while_a_reader_is_slow() -> None:
    script = started(history=10)
    slow = Stream(script, N2, "?key=a", room=3)
    put_all(script, *numbers(0, 40))
    assert slow.values == ["0", "1"], "its stream had said stop"
    slow.drain()
    script.run(1.0)
    assert slow.types == ["start", "put", "put", "compacted", "end"], "events were lost without a word"
    goes_on = Stream(script, N3, f"?key=a&from={slow.lines[-1]['pos']}")
    script.run(0.5)
    assert goes_on.values == numbers(29, 40), "from the oldest revision that is kept, all that follow"
    script.check()


def _go_on_behind_the_gap(patch: pytest.MonkeyPatch) -> None:
    """Silently skip compacted changes."""

    def skip(feed: Feed, run: LogCursor, oldest: int) -> None:
        run.at = positions.before(oldest)

    patch.setattr(Feed, "_skip_to", skip)


def _read_what_is_left(patch: pytest.MonkeyPatch) -> None:
    """Answer a query for compacted changes from the start of the remaining change log."""
    answer = Changes.answer

    def read(query: Changes, engine: Any, meta: Any) -> Any:
        try:
            return answer(query, engine, meta)
        except Compacted:
            return answer(Changes(meta.compacted, query.options), engine, meta)

    patch.setattr(Changes, "answer", read)


def a_snapshot_takes_the_place_of_the_history() -> None:
    script = started(history=10)
    put_all(script, "0")
    stream = Stream(script, N3, "?key=a")
    script.part(N3)
    put_all(script, *numbers(1, 200))
    script.run(2.0)
    script.mend()
    script.run_until(
        lambda: script.replica(N3).machine.revision == script.replica(N1).machine.revision,
        20.0,
        "the follower has caught up",
    )
    script.run(1.0)
    assert script.process(N3).node.replicas.snapshots.installed, "it took no snapshot"
    assert stream.types == ["start", "compacted", "end"]
    script.check()


# --- 24: back in time


def a_watch_begins_at_a_node_that_is_behind() -> None:
    script = started()
    put_all(script, "0")
    script.sift(lambda source, target, message: target != N3 or not isinstance(message, AppendRequest))
    put_all(script, "1", "2")
    assert script.replica(N3).machine.revision == 1
    script.world.after(0.4, script.mend)
    stream = Stream(script, N3)
    put_all(script, "3")
    script.run(0.5)
    assert stream.values == ["3"], "it began before what had long happened"
    script.check()


def _begin_with_what_is_known_here(patch: pytest.MonkeyPatch) -> None:
    """Begin a watch without confirming a read index."""
    read = Router.read

    def stale(router: Router, shard: Any, query: Any, consistency: str, deadline: float) -> Any:
        return read(router, shard, query, "stale" if query == Revision() else consistency, deadline)

    patch.setattr(Router, "read", stale)


def readers_of_different_age_share_a_replay() -> None:
    script = started()
    begin = Stream(script, N1, "")
    put_all(script, *numbers(0, 6))
    ages = [0, 3, 5, 1]
    streams = [Stream(script, N2, f"?from={begin.lines[age]['pos']}", waits=False) for age in ages]
    script.run(2.0)
    put_all(script, "6")
    assert [stream.values for stream in streams] == [numbers(age, 7) for age in ages]
    script.check()


def _deliver_all_that_is_read(patch: pytest.MonkeyPatch) -> None:
    """Deliver every event that a cursor reads to all its subscriptions, whatever their positions."""
    deliver = Feed._deliver

    def everything(feed: Feed, run: LogCursor, events: list[Any]) -> None:
        for part in run.interests.subscriptions:
            part.at = 0
        deliver(feed, run, events)

    patch.setattr(Feed, "_deliver", everything)


# --- 24: several changes of one revision


def a_watch_is_cut_amid_the_changes_of_one_revision() -> None:
    script = started()
    stream = Stream(script, N1, "")
    for number in range(6):
        put_all(script, "v", key=f"k{number}")
    script.ask(N1, "DELETE", "/v1/kv?prefix=k&confirm=*")
    script.run(0.2)
    deletes = [event for event in stream.events if event["type"] == "delete"]
    assert len({event["revision"] for event in deletes}) == 1
    for seen in range(1, 7):
        rest = Stream(script, N2, f"?from={deletes[seen - 1]['pos']}")
        script.run(0.3)
        received = [event["key"] for event in deletes[:seen]] + [event["key"] for event in rest.events]
        assert received == [f"k{number}" for number in range(6)]
    script.check()


def _position_after_the_revision(patch: pytest.MonkeyPatch) -> None:
    """Give each change the position after its whole revision."""
    event_of = Event.of

    def make(shard: Any, row: Any) -> Event:
        event = event_of(shard, row)
        event.after = positions.behind(event.revision)
        return event

    patch.setattr(Event, "of", make)


def _position_before_the_revision(patch: pytest.MonkeyPatch) -> None:
    """Encode only revisions in positions, so that a partly delivered revision counts as unseen."""
    patch.setattr(positions, "_packed", lambda at, ahead: positions.revision_of(at) - 1)


# --- 24: a slow reader


def a_reader_stops_and_reads_again() -> None:
    script = started()
    slow = Stream(script, N2, "", room=3)
    put_all(script, *numbers(0, 30))
    assert len(slow.events) < 30
    slow.drain(2)
    put_all(script, *numbers(30, 40))
    slow.drain()
    script.run(1.0)
    assert slow.values == numbers(0, 40)
    script.check()


def _drop_what_does_not_fit(patch: pytest.MonkeyPatch) -> None:
    """Keep a slow watcher on the live feeds, and drop the events that do not fit."""
    write = Watcher._write

    def pause(watcher: Watcher) -> None:
        watcher.is_paused = True
        watcher.stream.on_drain(lambda: setattr(watcher, "is_paused", False))

    def write_if_it_fits(watcher: Watcher, piece: bytes) -> None:
        if not watcher.is_paused:
            write(watcher, piece)

    patch.setattr(Watcher, "_pause", pause)
    patch.setattr(Watcher, "_write", write_if_it_fits)


# --- 46: list, then watch


def something_happens_between_the_list_and_the_watch() -> None:
    script = started()
    put_all(script, "listed")
    put_all(script, "listed", key="b")
    pages = [json.loads(script.ask(N1, "GET", "/v1/kv?limit=1").body)]
    put_all(script, "between the pages")
    pages.append(json.loads(script.ask(N2, "GET", f"/v1/kv?limit=1&cursor={pages[0]['next']}").body))
    put_all(script, "between", key="b")
    assert [page["items"][0]["value"] for page in pages] == ["listed", "listed"]
    assert pages[0]["pos"] == pages[1]["pos"]
    streams = [
        Stream(script, node, f"?{query}from={pages[1]['pos']}")
        for node in (N1, N2, N3)
        for query in ("", "prefix=b&", "key=b&")
    ]
    put_all(script, "after", key="b")
    for stream in streams:
        assert [value for value in stream.values if value != "between the pages"] == ["between", "after"]
    assert streams[0].values == ["between the pages", "between", "after"]
    script.check()


def _name_what_is_newest(patch: pytest.MonkeyPatch) -> None:
    """Give a list the shards' positions at the time of the answer, not those of the list's snapshot."""
    cursor = Scan.page

    async def page(scan: Any, limit: int | None = None) -> Any:
        found = await cursor(scan, limit)
        answers = [
            await scan._backend.router.read(part.shard, Revision(), "linearizable", scan._deadline)
            for part in scan._parts
        ]
        scan.position = lambda: positions.seal_all([positions.behind(each.value.newest) for each in answers])
        return found

    patch.setattr(Scan, "page", page)


def _begin_now(patch: pytest.MonkeyPatch) -> None:
    """Begin every watch at the newest revision, ignoring the requested position."""
    begin = Watching.open

    def start(watching: Any, context: Any, plan: Any, *arguments: Any) -> Any:
        return begin(watching, context, plan._replace(starts=None), *arguments)

    patch.setattr(Watching, "open", start)


def _begin_a_little_earlier(patch: pytest.MonkeyPatch) -> None:
    """Begin a watch one revision early, so that the list's last revision is delivered again."""
    unpacked = positions._unpacked
    patch.setattr(
        positions,
        "_unpacked",
        lambda packed: positions.Start(max(0, unpacked(packed).at - positions.before(1))),
    )


SCHEDULES: dict[str, tuple[int, Callable[[], None], tuple[Remove, ...]]] = {
    "history goes": (24, history_goes_while_a_reader_is_slow, (_go_on_behind_the_gap, _read_what_is_left)),
    "a snapshot": (
        24,
        a_snapshot_takes_the_place_of_the_history,
        (_go_on_behind_the_gap, _read_what_is_left),
    ),
    "a node that is behind": (24, a_watch_begins_at_a_node_that_is_behind, (_begin_with_what_is_known_here,)),
    "readers share": (24, readers_of_different_age_share_a_replay, (_deliver_all_that_is_read,)),
    "one revision": (
        24,
        a_watch_is_cut_amid_the_changes_of_one_revision,
        (_position_after_the_revision, _position_before_the_revision),
    ),
    "a slow reader": (24, a_reader_stops_and_reads_again, (_drop_what_does_not_fit,)),
    "list, then watch": (
        46,
        something_happens_between_the_list_and_the_watch,
        (_name_what_is_newest, _begin_now, _begin_a_little_earlier),
    ),
}


def _named(number: int) -> list[str]:
    return [name for name, (pitfall, _, _) in SCHEDULES.items() if pitfall == number]


@pytest.mark.parametrize("name", few(_named(24), 1))
def test_pitfall_24_a_watch_receives_every_change_once(name: str) -> None:
    SCHEDULES[name][1]()


@pytest.mark.parametrize("name", _named(46))
def test_pitfall_46_list_then_watch_shows_what_lies_between_once(name: str) -> None:
    SCHEDULES[name][1]()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "remove"), [(name, remove) for name, (_, _, guards) in SCHEDULES.items() for remove in guards]
)
@pytest.mark.always
def test_pitfalls_24_and_46_show_without_each_guard(
    name: str, remove: Remove, monkeypatch: pytest.MonkeyPatch
) -> None:
    remove(monkeypatch)
    with pytest.raises(AssertionError):
        SCHEDULES[name][1]()
