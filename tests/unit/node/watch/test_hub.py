"""All watches of a node: progress lines are spread over time, writes take turns, and shutdown is orderly."""

from itertools import combinations
from unittest.mock import patch

import pytest

from kvstore.errors import Overloaded, Unavailable
from kvstore.node.watch.hub import BUCKETS, PROGRESS_S
from kvstore.node.watch.interests import Interest
from kvstore.node.watch.source import FULL_BYTES
from kvstore.ports.http.watch_lines import Style
from tests.sim.world.slices import single_steps
from tests.support.host_group import N1, HostGroup
from tests.unit.node.watch.watching import SHARD, Watching, put, put_all


@pytest.fixture
def group() -> HostGroup:
    group = HostGroup()
    group.lead(N1)
    return group


def test_progress_lines_of_many_watches_are_spread_over_the_period(group: HostGroup) -> None:
    watching = Watching(group, N1)
    readers = []
    for _ in range(50):
        readers.append(watching.open()[1])
        group.run(PROGRESS_S / BUCKETS)
    written: list[int] = []
    for _ in range(BUCKETS):
        before = sum(len(reader.pieces) for reader in readers)
        group.run(PROGRESS_S / BUCKETS)
        written.append(sum(len(reader.pieces) for reader in readers) - before)
    assert sum(written) == 50
    assert max(written) <= 2


def test_a_stop_ends_all_streams_and_takes_no_more(group: HostGroup) -> None:
    watching = Watching(group, N1)
    _, reader = watching.open()
    _, slow = watching.open(room=1)
    put_all(group, "a")
    watching.watches.stop()
    assert [line["type"] for line in reader.lines] == ["start", "put", "error"]
    assert [line["type"] for line in slow.lines] == ["start", "error"]
    assert not watching.watches.watchers
    with pytest.raises(Unavailable):
        watching.watches.check_room("")
    group.run(1.0)


def test_the_bound_counts_open_watches(group: HostGroup) -> None:
    watching = Watching(group, N1)
    watching.watches.watchers_max = 1
    watcher, _ = watching.open()
    with pytest.raises(Overloaded):
        watching.watches.check_room("")
    watcher.close()
    watching.watches.check_room("")


def test_a_crowd_is_served_in_slices_with_the_same_bytes(group: HostGroup) -> None:
    watching = Watching(group, N1)
    readers = [watching.open()[1] for _ in range(20)]
    with single_steps(lambda: 1.0):
        put_all(group, "a")
        assert sum(len(reader.events) for reader in readers) == 1
    group.run(1.0)
    assert len({id(reader.pieces[1]) for reader in readers}) == 1


def test_watches_of_fewer_and_of_more_keys_than_a_page_has_share_their_events(group: HostGroup) -> None:
    watching = Watching(group, N1)
    put_all(group, "cbac")
    watching.open(Interest(b"b"), revision=0)
    few, many = (
        watching.open(Interest(None, keys={SHARD: keys.split()}), revision=0)[1]
        for keys in (b"a c", b"c x y a z")
    )
    group.run(0.1)
    assert [key for _, key, _ in few.events] == ["c", "a", "c"]
    assert few.pieces[1] is many.pieces[1]


def test_watches_of_differing_keys_encode_each_event_once_and_keep_no_line(group: HostGroup) -> None:
    watching = Watching(group, N1)
    put_all(group, "abcd")
    chosen = list(combinations("abcd", 2))
    with patch.object(Style, "change", autospec=True, side_effect=Style.change) as change:
        watching.open(revision=0, room=2)
        readers = [
            watching.open(Interest(None, keys={SHARD: [key.encode() for key in keys]}), revision=0)[1]
            for keys in chosen
        ]
        watcher, _ = watching.open()
        group.run(0.1)
        put_all(group, "a")
    assert change.call_count == 5
    assert [tuple(key for _, key, _ in each.events[:2]) for each in readers] == chosen
    assert not watcher.subscriptions[SHARD].feed.live.lines


def test_a_slow_delivery_is_followed_by_a_page_of_several_reads(group: HostGroup, monkeypatch) -> None:
    monkeypatch.setattr("kvstore.node.watch.feed.SLICE_BYTES", 1)
    watching = Watching(group, N1)
    readers = [watching.open()[1] for _ in range(3)]
    with single_steps(lambda: 1.0):
        put_all(group, "abcde")
    group.run(1.0)
    for reader in readers:
        assert ("".join(key for _, key, _ in reader.events), len(reader.pieces)) == ("abcde", 3)


def test_a_page_of_several_reads_is_bounded_in_bytes(group: HostGroup) -> None:
    watching = Watching(group, N1)
    readers = [watching.open()[1] for _ in range(3)]
    with single_steps(lambda: 1.0):
        for key in "abcde":
            put(group, key, "v" * (FULL_BYTES // 2))
    group.run(1.0)
    for reader in readers:
        counts = [piece.count(b'"put"') for piece in reader.pieces]
        assert (sum(counts), max(counts)) == (5, 2)
