"""Feeds over real replicas lose, repeat and reorder no event: for live, lagging, slow and remote readers."""

from random import Random

import pytest

from kvstore.node.watch import Interest
from kvstore.node.watch.positions import Start, behind, unseal
from kvstore.node.watch.watcher import Watcher
from kvstore.ports.http.watch_lines import STYLES
from kvstore.store import StoreLimits, commands
from kvstore.store.kv import changes
from kvstore.types import NodeId
from kvstore.wire import peer
from tests.support.host_group import N1, N2, N3, SHARD, HostGroup
from tests.support.packed_queries import ask_packed
from tests.unit.node.watch.watching import EVERYTHING, Reader, Watching, put, put_all

N4 = NodeId("n4")


@pytest.fixture
def group() -> HostGroup:
    group = HostGroup()
    group.lead(N1)
    return group


@pytest.mark.parametrize("name", [N1, N2])
def test_a_slow_reader_gets_every_replaced_value_of_a_large_revision_in_parts(
    group: HostGroup, name: NodeId, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(changes, "BYTES_MAX", 4000)
    for key in "abcdefg":
        put(group, key, key * 2000)
    group.run(0.3)
    _, reader = Watching(group, name).open(room=2, prev=True)
    group.write(N1, commands.delete_range(b"", None)).wait()
    for _ in range(6):
        group.run(0.1)
        reader.drain(1)
    assert [line["prev"]["value"] for line in reader.lines if line["type"] == "delete"] == [
        key * 2000 for key in "abcdefg"
    ]
    assert max(map(len, reader.pieces)) < 6000


@pytest.mark.parametrize("name", [N1, N2])
def test_locally_applied_changes_are_delivered(group: HostGroup, name: NodeId) -> None:
    put_all(group, "a")
    _, reader = Watching(group, name).open()
    put_all(group, "bcb")
    assert [(revision, key) for revision, key, _ in reader.events] == [(2, "b"), (3, "c"), (4, "b")]


def test_a_watch_from_the_past_reads_the_log_and_then_goes_live(group: HostGroup) -> None:
    put_all(group, "abc")
    watching = Watching(group, N2)
    watcher, reader = watching.open(revision=1)
    group.run(0.1)
    assert [key for _, key, _ in reader.events] == ["b", "c"]
    assert watcher.not_live_count == 0
    put_all(group, "d")
    assert [revision for revision, _, _ in reader.events] == [2, 3, 4]


def test_a_watch_ahead_of_this_replica_gets_nothing_it_has_seen(group: HostGroup) -> None:
    put_all(group, "ab")
    group.part(N2)
    put_all(group, "cd")
    watching = Watching(group, N2)
    watcher, reader = watching.open(revision=3)
    assert watcher.not_live_count == 1
    group.network.cut.clear()
    group.run(3.0)
    assert [key for _, key, _ in reader.events] == ["d"]
    assert watcher.not_live_count == 0


def test_watches_behind_share_one_reading_of_the_log(group: HostGroup) -> None:
    put_all(group, "abcdef")
    watching = Watching(group, N1)
    watching.open()
    readers = [watching.open(revision=revision)[1] for revision in (0, 4, 2, 5)]
    reads = []
    machine, query = group[N1].replica().machine, group[N1].replica().machine.query
    machine.query = lambda asked: reads.append(asked) or query(asked)  # type: ignore[method-assign,func-returns-value]
    group.run(0.2)
    assert ["".join(key for _, key, _ in reader.events) for reader in readers] == [
        "abcdef",
        "ef",
        "cdef",
        "f",
    ]
    assert len([asked for asked in reads if asked.from_revision <= 6]) == 1


def test_a_slow_reader_is_fed_from_the_log_once_it_reads_again(group: HostGroup) -> None:
    watching = Watching(group, N1)
    watcher, slow = watching.open(room=2)
    _, quick = watching.open()
    put_all(group, "abcd")
    assert [key for _, key, _ in slow.events] == ["a"], "the stream said stop behind it"
    assert watcher.is_paused
    assert [key for _, key, _ in quick.events] == ["a", "b", "c", "d"]
    slow.drain(1)
    group.run(0.1)
    assert [key for _, key, _ in slow.events] == ["a", "b", "c", "d"]
    assert watcher.is_paused
    put_all(group, "e")
    slow.drain(100)
    put_all(group, "f")
    assert [key for _, key, _ in slow.events] == list("abcdef")
    assert watcher.not_live_count == 0
    assert watching.watches.paused_count == 2


def test_pitfall_24_a_slow_reader_that_history_has_left_is_notified(group: HostGroup) -> None:
    group.write(N1, commands.set_limits(StoreLimits(history_revisions=3))).wait()
    watching = Watching(group, N1)
    _, slow = watching.open(room=2)
    put_all(group, "abcdefghij")
    slow.drain(100)
    group.run(0.1)
    types = [line["type"] for line in slow.lines]
    assert types == ["start", "put", "compacted", "end"]
    assert slow.is_ended
    oldest = group[N1].replica().machine.compacted
    assert slow.lines[2]["compacted"] == oldest
    _, again = watching.open(revision=oldest - 1)
    group.run(0.1)
    assert [revision for revision, _, _ in again.events] == list(range(oldest, 11))


def test_pitfall_24_a_reader_further_along_is_not_notified_of_others_lost_history(group: HostGroup) -> None:
    group.write(N1, commands.set_limits(StoreLimits(history_revisions=3))).wait()
    put_all(group, "abcdefghij")
    watching = Watching(group, N1)
    _, late = watching.open(revision=2)
    _, early = watching.open(revision=8)
    group.run(0.1)
    assert [line["type"] for line in late.lines] == ["start", "compacted", "end"]
    assert [line["type"] for line in early.lines] == ["start", "put", "put"]


def test_pitfall_24_an_installed_snapshot_without_their_history_is_reported_to_watches(
    group: HostGroup,
) -> None:
    group.write(N1, commands.set_limits(StoreLimits(history_revisions=3))).wait()
    put_all(group, "a")
    watching = Watching(group, N2)
    watcher, reader = watching.open()
    group.part(N2)
    put_all(group, "bcdefghij")
    _, ahead = watching.open(revision=9)
    replica, machine = group[N2].replica(), group[N1].replica().machine
    assert machine.compacted > replica.machine.revision + 1
    replica.replace_machine(machine, "copy", machine.snapshot_meta())
    group[N2].host.mark_dirty(replica)
    group.run(0.1)
    assert [line["type"] for line in reader.lines] == ["start", "compacted", "end"]
    assert watcher.is_closed
    assert [key for _, key, _ in ahead.events] == ["j"]


def test_an_installed_snapshot_that_holds_the_history_is_not_noticed(group: HostGroup) -> None:
    put_all(group, "a")
    watching = Watching(group, N2)
    _, reader = watching.open()
    group.part(N2)
    put_all(group, "bcd")
    replica, machine = group[N2].replica(), group[N1].replica().machine
    replica.replace_machine(machine, "copy", machine.snapshot_meta())
    group[N2].host.mark_dirty(replica)
    group.run(0.1)
    assert [key for _, key, _ in reader.events] == ["b", "c", "d"]


def test_a_position_is_never_behind_what_was_delivered(group: HostGroup) -> None:
    watching = Watching(group, N1)
    _, reader = watching.open()
    put_all(group, "ab")
    group.write(N1, commands.delete_range(b"", None)).wait()
    group.run(0.1)
    for line in reader.lines[1:3]:
        assert unseal(line["pos"]) == [Start(behind(line["revision"]))]
    first, last = reader.lines[3:]
    assert unseal(last["pos"]) == [Start(behind(3))]
    assert behind(2) < unseal(first["pos"])[0].at < behind(3)


def test_watches_that_close_leave_no_feed(group: HostGroup) -> None:
    watching = Watching(group, N1)
    watchers = [watching.open()[0], watching.open(Interest(b"a"))[0]]
    group.run(0.5)
    assert group[N1].host.on_applied
    for watcher in watchers:
        watcher.close()
    group.run(0.5)
    assert not watching.watches.feeds
    assert not group[N1].host.on_applied


def test_a_caller_that_went_before_the_first_line_is_not_fed(group: HostGroup) -> None:
    watching = Watching(group, N1)
    _, reader = watching.open(room=10)
    reader.is_open = False
    gone = Reader()
    gone.is_open = False
    watcher = watching.watches.open(EVERYTHING, STYLES[False, False], {SHARD: behind(0)}, {SHARD: 0}, gone)
    assert watcher.is_closed
    put_all(group, "ab")
    group.run(0.5)
    assert not watching.watches.feeds, "both were found gone"


def test_a_paused_watch_keeps_its_feed(group: HostGroup) -> None:
    watching = Watching(group, N1)
    _, reader = watching.open(room=1)
    group.run(1.0)
    put_all(group, "a")
    reader.drain(10)
    group.run(0.1)
    assert [key for _, key, _ in reader.events] == ["a"]


class TestFromAfar:
    @pytest.fixture
    def group(self) -> HostGroup:
        group = HostGroup(nodes=4, holders=3)
        group.lead(N1)
        return group

    @pytest.mark.slow
    def test_a_node_without_a_replica_is_fed_by_one_that_has(self, group: HostGroup) -> None:
        put_all(group, "ab")
        watching = Watching(group, N4)
        _, live = watching.open()
        _, past = watching.open(revision=0)
        put_all(group, "cd")
        assert [key for _, key, _ in live.events] == ["c", "d"]
        assert [key for _, key, _ in past.events] == ["a", "b", "c", "d"]
        group.run(12.0)
        put_all(group, "e")
        assert [key for _, key, _ in live.events] == ["c", "d", "e"]

    def test_only_what_is_watched_travels(self, group: HostGroup) -> None:
        watching = Watching(group, N4)
        _, reader = watching.open(Interest(b"b"))
        group.run(0.1)
        replies = group.watch(peer.ForwardReply, N1)
        put(group, "a", "large" * 1000)
        put_all(group, "b")
        assert [key for _, key, _ in reader.events] == ["b"]
        assert all(len(reply.payload) < 1000 for reply in replies)

    def test_a_watch_opened_while_a_narrower_read_is_out_misses_nothing(self, group: HostGroup) -> None:
        watching = Watching(group, N4)
        _, one = watching.open(Interest(b"a"))
        group.run(0.5)
        _, other = watching.open(Interest(b"b"), prev=True)
        put_all(group, "ba")
        assert [key for _, key, _ in one.events] == ["a"]
        assert [key for _, key, _ in other.events] == ["b"]

    def test_it_goes_on_through_a_change_of_leaders(self, group: HostGroup) -> None:
        watching = Watching(group, N4)
        _, reader = watching.open()
        put_all(group, "a")
        group[N1].stop()
        group.run_until(lambda: group.leader() not in (None, group[N1]))
        leader = group.leader()
        assert leader is not None
        for key in (b"b", b"c"):
            group.write(leader.name, commands.put(key, b"")).wait()
        group.run(7.0)
        assert [key for _, key, _ in reader.events] == ["a", "b", "c"]

    def test_remotely_compacted_history_is_reported(self, group: HostGroup) -> None:
        group.write(N1, commands.set_limits(StoreLimits(history_revisions=2))).wait()
        put_all(group, "abcdefgh")
        watching = Watching(group, N4)
        _, reader = watching.open(revision=1)
        group.run(0.5)
        assert [line["type"] for line in reader.lines] == ["start", "compacted", "end"]


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(6))
def test_every_reader_sees_the_history_of_what_it_watches(seed: int) -> None:
    """Many readers, some slow and some reconnecting, while keys change and leaders move."""
    rng = Random(seed)
    group = HostGroup(nodes=4, holders=3)
    group.lead(N1)
    name = rng.choice([N1, N2, N4])
    watching = Watching(group, name)
    interests = [EVERYTHING, Interest(b"a"), Interest(None, b"b"), Interest(b"b1")]
    watched: list[tuple[Interest, int, Reader, Watcher]] = []
    keys = [b"a", b"a1", b"b", b"b1", b"c"]
    for _ in range(60):
        draw = rng.random()
        if draw < 0.6:
            group.write(N3, commands.put(rng.choice(keys), rng.randbytes(3).hex().encode())).wait()
        elif draw < 0.7:
            group.write(N3, commands.delete_range(b"a", rng.choice((b"b", None)))).wait()
        elif draw < 0.85:
            leader = group.leader()
            assert leader is not None
            since = rng.randint(0, leader.replica().machine.revision)
            interest = rng.choice(interests)
            watcher, reader = watching.open(interest, since, room=rng.choice((2, 5, 1_000_000)))
            watched.append((interest, since, reader, watcher))
        elif watched:
            rng.choice(watched)[2].drain(rng.choice((1, 3, 50)))
        if rng.random() < 0.5:
            group.run(rng.uniform(0, 0.05))
    for _ in range(3):
        for _, _, reader, _ in watched:
            reader.drain(1_000_000)
        group.run(6.0)
    machine = group[N1].replica().machine
    changes = ask_packed(machine, ["changes", 1, {}])[0]
    assert watched
    for interest, since, reader, watcher in watched:
        wanted = [
            (change[0], change[2].decode(), change[3] and change[3][0].decode())
            for change in changes
            if change[0] > since
            and (change[2] == interest.key if interest.key else change[2].startswith(interest.prefix))
        ]
        assert reader.events == wanted
        assert watcher.not_live_count == 0
        assert unseal(watcher.position()) == [Start(behind(machine.revision))]
