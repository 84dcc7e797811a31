"""What the comparison with redis-server cannot show: costs, limits, clocks and the stored bytes."""

import random

import pytest
from msgspec import msgpack

from kvstore.ports.redis.engine import consumer_groups, layout, tree
from kvstore.ports.redis.engine.execution import run_command
from kvstore.ports.redis.engine.outcomes import Blocked, finish
from kvstore.ports.redis.engine.replies import TooLarge
from kvstore.ports.redis.engine.stream import stream_of
from tests.unit.ports.redis.engine.memory import MemoryRedis, as_words
from tests.unit.ports.redis.engine.sweeps import sweep

STREAM_ID = (1).to_bytes(layout.ID_BYTES)


class Queue(MemoryRedis):
    """The stream `s` with the ids 1-0 and up, and its group `g`. A command is one string."""

    def __init__(self, size, value="v", **limits):
        super().__init__(**limits)
        self("xgroup create s g 0 mkstream")
        # XADD would take minutes for a million entries.
        for first in range(1, size + 1, 10_000):
            stream, ids = stream_of(self.database, b"s"), range(first, min(first + 10_000, size + 1))
            items = [(each << 64).to_bytes(16) + msgpack.encode([b"f", value.encode()]) for each in ids]
            self.database.written_bytes, stream.last_id = 0, ids[-1] << 64
            finish(stream.insert(stream.size, items))
            finish(stream.save())

    def __call__(self, command):
        self.records.commit()
        return super().__call__(*command.split())

    def read(self, consumer, options="", after=">"):
        reply = self(f"xreadgroup group g {consumer} {options} streams s {after}")
        return [number_of(id_) for id_, _ in reply[0][1]] if isinstance(reply, list) else []

    def steps(self, command):
        self.records.steps = 0
        self(command)
        return self.records.steps


def number_of(id_):
    return int(id_.split(b"-")[0])


def fields(reply):
    return dict(zip(reply.items[::2], reply.items[1::2], strict=True))


@pytest.mark.parametrize("size", [2000, pytest.param(1_000_000, marks=pytest.mark.soak)])
def test_a_command_touches_few_records_however_many_entries_are_pending(size):
    queue, middle = Queue(size), size // 2
    while queue.read("a"):
        pass
    assert queue("xpending s g")[0] == size
    queue(f"xadd s {size + 1} f v")
    for command in (
        "xreadgroup group g b streams s >",
        f"xreadgroup group g a count 1 streams s {middle}",
        f"xack s g {middle}",
        f"xclaim s g b 0 {middle + 1}",
        f"xautoclaim s g b 0 {middle} count 2",
        "xpending s g",
        f"xpending s g {middle} + 10",
        "xpending s g - + 10 b",
        "xinfo groups s",
        "xinfo stream s full",
        "xgroup delconsumer s g a",
        "xpending s g - + 10",
        "xautoclaim s g c 0 0",
        "xgroup destroy s g",
        "del s",
    ):
        assert queue.steps(command) < 90, command
    assert queue.records.removed_steps == 0


@pytest.mark.parametrize("command", ["xgroup delconsumer s g a", "xgroup destroy s g", "del s"])
def test_a_deletion_leaves_no_records(command, monkeypatch):
    monkeypatch.setattr(tree, "PAGE_BYTES_MAX", 300)
    queue = Queue(500)
    before = set(queue.records.rows)
    queue.read("a")
    queue(command)
    for _ in range(500 // consumer_groups.PURGED_MAX):
        queue("xgroup setid s g 0")
    list(sweep(queue.records))
    group, names = (layout.MEMBERS + STREAM_ID + part for part in (b"g\0\0\0\0\0\1", b"g\0\0\0\0\0\1C"))
    expected = {"delconsumer": before | {names}, "destroy": before - {group}, "s": {layout.LAST_ID}}
    assert set(queue.records.rows) == expected[command.split()[1]]


@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.slow) for seed in (1, 2))])
def test_entries_of_deleted_consumers_do_not_count_while_they_are_purged(seed, monkeypatch):
    monkeypatch.setattr(consumer_groups, "PURGED_MAX", 1)
    monkeypatch.setattr(consumer_groups, "_OPEN_CONSUMERS_MAX", 1)
    monkeypatch.setattr(consumer_groups, "_PAGE_ENTRIES", 7)
    monkeypatch.setattr(tree, "PAGE_BYTES_MAX", 200)
    rng, queue, owners = random.Random(seed), Queue(40), {}
    for _ in range(120):
        name, number = rng.choice("abc"), rng.randint(1, 40)
        match rng.randrange(5):
            case 0:
                queue(f"xgroup setid s g {number}")
                owners |= dict.fromkeys(queue.read(name, "count 20"), name)
            case 1:
                assert queue(f"xack s g {number}") == (owners.pop(number, None) is not None)
            case 2:
                own = [each for each in owners if owners[each] == name]
                assert queue(f"xgroup delconsumer s g {name}") == len([owners.pop(each) for each in own])
            case 3:
                claimed = queue(f"xautoclaim s g {name} 0 {number} count 9 justid")[1]
                assert list(map(number_of, claimed)) == sorted(each for each in owners if each >= number)[:9]
                owners |= dict.fromkeys(map(number_of, claimed), name)
            case 4:
                assert queue.read(name, after=0) == sorted(each for each in owners if owners[each] == name)
        rows = queue("xpending s g - + 99")
        assert [(number_of(id_), owner.decode()) for id_, owner, *_ in rows] == sorted(owners.items())
        assert queue("xpending s g")[0] == len(owners)


@pytest.mark.slow
def test_long_commands_pause():
    queue, ids = Queue(2000), " ".join(map(str, range(1, 2001)))
    for number in range(1000):
        queue(f"xclaim s g c{number} 0 {number + 1} force")
    for command in (
        *("xinfo consumers s g", "xpending s g", "xinfo stream s full count 0", f"xack s g {ids}"),
        *("xreadgroup group g a streams s >", "xreadgroup group g a streams s 0", f"xclaim s g b 0 {ids}"),
        *("xautoclaim s g a 0 0 count 9999", "xpending s g idle 9999 - + 1"),
    ):
        queue.database.work = 0
        assert len(list(run_command(queue.database, as_words(command.split())))) >= 2, command


def test_a_backlog_beyond_the_limit_of_a_reply_comes_in_parts():
    queue = Queue(10, "v" * 2000, reply_bytes_max=10_000)
    queue(f"xadd s 11 f {'v' * 9000}")
    parts = [queue.read("a") for _ in range(7)]
    assert parts == [[1, 2], [3, 4], [5, 6], [7, 8], [9, 10], [11], []]
    assert queue.read("a", after=2) == [3, 4]
    cursor, claimed, _ = queue("xautoclaim s g b 0 0")
    assert (cursor, len(claimed), queue("xpending s g")[3]) == (b"3-0", 2, [(b"a", b"9"), (b"b", b"2")])


def test_idle_times_follow_the_shard_clock_and_not_the_wall_clock():
    queue = Queue(1)
    queue.read("a")
    queue.records.now_ms += 70
    queue.records.wall_offset_ms += 3_600_000
    assert queue("xpending s g - + 1") == [(b"1-0", b"a", 70, 1)]
    assert fields(queue("xinfo consumers s g")[0])[b"idle"] == 70
    assert (queue("xclaim s g b 71 1 justid"), queue("xclaim s g b 70 1 justid")) == ([], [b"1-0"])


def test_a_read_that_finds_nothing_writes_nothing():
    queue = Queue(0)
    assert queue("xreadgroup group g a block 0 streams s >") == Blocked([b"s"], 0, group=b"g")
    queue("xautoclaim s g a 0 0")
    assert queue.records.commit() == 0


def test_a_name_is_limited():
    with pytest.raises(TooLarge, match="the name has 16385 bytes"):
        Queue(0)(f"xgroup createconsumer s g {'n' * 16385}")


def test_the_stored_bytes():
    queue = Queue(2)
    queue.read("a", "count 1")
    queue("xdel s 2")
    stored = {key[9:]: value for key, (value, _) in queue.records.rows.items() if key[:1] == b"m"}
    one, first_id, now_ms = (1).to_bytes(6), (1 << 64).to_bytes(16), queue.records.now_ms
    clocks = now_ms, queue.records.wall_ms

    def part(item, *rest):
        return msgpack.encode([1, msgpack.encode([[[item], [], []], 0, []]), *rest])

    assert stored == {
        b"G": part(b"g\0\0" + one, 1),
        b"g" + one: part(first_id + msgpack.encode([1, now_ms, 1]), first_id, 1, 1, [], 0, clocks),
        b"g" + one + b"C": part(b"a\0\0" + one, 1),
        b"g" + one + b"c" + one: part(first_id, b"a", now_ms),
    }
    assert queue.records.rows[layout.key_of(b"s")][0].endswith(b"\x00\x90\xc4\x10" + (2 << 64).to_bytes(16))


def test_idle_times_leave_out_the_jump_of_the_shard_clock_at_a_restore():
    queue = Queue(2)
    queue.read("a", "count 1")
    queue.records.now_ms += 600_000 + 70
    queue.records.wall_offset_ms -= 600_000
    assert queue("xautoclaim s g b 71 0")[1] == []
    queue.read("b")
    queue.records.now_ms += 5
    assert queue("xpending s g - + 2") == [(b"1-0", b"a", 75, 1), (b"2-0", b"b", 5, 1)]
    assert [fields(each)[b"idle"] for each in queue("xinfo consumers s g")] == [75, 5]
    queue.records.wall_offset_ms -= 3_600_000
    assert queue("xclaim s g b 75 1 justid") == [b"1-0"], "a wall clock that is set back stops nothing"


@pytest.mark.parametrize("poll", ["xreadgroup group g b block 1 streams s >", "xautoclaim s g b 0 0"])
def test_polls_of_an_idle_group_purge_a_deleted_consumer(poll):
    queue = Queue(3 * consumer_groups.PURGED_MAX)
    queue.read("a")
    queue("xgroup delconsumer s g a")
    for _ in range(2):
        queue(poll)
    list(sweep(queue.records))
    assert not [key for key in queue.records.rows if key.startswith(layout.ORDER + STREAM_ID + b"g")]


def test_streams_whose_next_entries_exceed_a_reply_together_are_read_in_turn():
    queue = Queue(1, "v" * 6000, reply_bytes_max=10_000)
    queue("copy s t")
    replies = [queue("xreadgroup group g a streams s t > >") for _ in range(2)]
    assert [[name for name, _ in reply] for reply in replies] == [[b"s"], [b"t"]]


def test_a_copy_reads_only_what_the_stream_still_has(monkeypatch):
    monkeypatch.setattr(tree, "PAGE_BYTES_MAX", 300)
    monkeypatch.setattr(tree, "FREED_WORK_MAX", 20)
    monkeypatch.setattr(consumer_groups, "PURGED_MAX", 5)
    queue = Queue(1000)
    for command in (
        *(f"xreadgroup group g {name} count 30 streams s >" for name in "abc"),
        *("xgroup delconsumer s g b", "xgroup create s gone 0", "xreadgroup group gone a streams s >"),
        *("xgroup destroy s gone", "xtrim s maxlen 50", "xdel s 990"),
    ):
        queue(command)
    assert queue.steps("copy s t") < 200
    assert queue.records.removed_steps == 0
    described = queue("xinfo stream s full count 0")
    queue("del s")
    list(sweep(queue.records))
    assert queue("xinfo stream t full count 0") == described
    for _ in range(6):
        queue("xadd t * f v")
        queue("xreadgroup group g a streams t >")
    assert queue("xpending t g")[0] == 60 + 49 + 6
    queue("del t")
    list(sweep(queue.records))
    assert set(queue.records.rows) == {layout.LAST_ID}


@pytest.mark.parametrize("seed", range(3))
def test_the_lag_is_the_number_of_entries_that_the_group_has_yet_to_get(seed):
    queue, rng, added = Queue(5), random.Random(seed), 5
    for _ in range(150):
        some = rng.randint(max(1, added - 12), added)
        adds = [f"xadd s maxlen {rng.randint(3, 30)} {added + 1} f v"] * 5
        removals = f"xdel s {some}", f"xtrim s minid {some}"
        moves = f"xgroup setid s g {some}", f"xgroup setid s g {some} entriesread 1"
        command = rng.choice([*adds, *removals, *moves, "xreadgroup group g a count 3 streams s >"])
        added += command in adds
        queue(command)
        group = fields(queue("xinfo groups s")[0])
        assert group[b"lag"] == len(queue(f"xrange s ({group[b'last-delivered-id'].decode()} +")), command
    queue.read("a")
    assert fields(queue("xinfo groups s")[0])[b"lag"] == 0
