"""However large a collection or the database is, a command pauses after a bounded amount of work."""

import pytest

from kvstore.ports.redis.engine import layout
from kvstore.ports.redis.engine.execution import run_command, run_multi
from kvstore.ports.redis.service.sweeps import SLICE_KEYS_MAX
from tests.unit.ports.redis.engine.memory import MemoryRedis, as_words
from tests.unit.ports.redis.engine.sweeps import SCAN_AHEAD, sweep

STEPS_MAX = 1500
"""Records read or written between two pauses."""
REMOVED_STEPS_MAX = 40_000
"""Removed records passed between two pauses. Each costs a small fraction of a step."""
SIZE = 4000
BATCH = 10_000
DROPPED = layout.DROPPED + (1).to_bytes(layout.ID_BYTES)


class Paced:
    """Runs commands, and checks the work of each slice."""

    def __init__(self):
        self.redis = MemoryRedis()
        self.records = self.redis.records

    def __call__(self, *words):
        outcome = self.drive(run_command(self.redis.database, as_words(words)))
        assert not (isinstance(outcome, bytes) and outcome.startswith(b"-")), outcome
        return outcome

    def drive(self, work, steps_max=STEPS_MAX):
        try:
            while True:
                self.records.steps = self.records.removed_steps = 0
                try:
                    next(work)
                finally:
                    assert self.records.steps <= steps_max
                    assert self.records.removed_steps <= REMOVED_STEPS_MAX
        except StopIteration as stop:
            self.records.commit()
            return stop.value

    def fill(self, head, size, words_each=1):
        for start in range(0, size, BATCH):
            numbers = range(start, min(start + BATCH, size))
            self(*head, *(word for number in numbers for word in [b"%d" % number] * words_each))

    def scan(self, *head):
        """The number of strings in all pages."""
        cursor, count = None, 0
        while cursor != b"0":
            _, _, cursor, length, _ = self(*head, cursor or 0, "count", 5000).split(b"\r\n", 4)
            count += int(length[1:])
        return count


@pytest.fixture(scope="module")
def full():
    paced = Paced()
    paced.fill(["mset"], SIZE, 2)
    paced.fill(["hset", "h"], SIZE, 2)
    paced.fill(["sadd", "s"], SIZE)
    paced("sunionstore", "t", "s")
    return paced


@pytest.mark.slow
@pytest.mark.parametrize(
    "words",
    [
        *["keys *", "keys none", "dbsize", "randomkey", "scan 0 count 9999", "mget ...", "exists ..."],
        *[
            "hgetall h",
            "hmget h ...",
            "hscan h 0 count 9999",
            "hrandfield h 9999",
            "hrandfield h -4000 withvalues",
        ],
        *["smembers s", "smismember s ...", "sscan s 0 count 9999 match none", "srandmember s 9999"],
        *["sunion s t", "sinter s t", "sdiff s t", "sunion s ...:", "sinterstore u s t", "msetnx ...:"],
        *["sintercard 2 s t", "zintercard 2 s t", "zinter 2 s t", "zunion 2 s t", "zdiffstore u 1 s"],
        *["sort s by * get h*->a store u", "sort_ro s by no limit 1 -1", "copy s u replace"],
        *["copy h u replace", "bitop or u ...", "pfadd sketch ..."],
    ],
)
def test_a_long_command_pauses(full, words):
    *head, last = words.split()
    many = {"...": range(SIZE), "...:": [f"{words}{number}" for number in range(SIZE)]}
    full(*head, *many.get(last, [last]))


def test_removals_and_a_long_multi_pause():
    paced = Paced()
    paced.drive(run_multi(paced.redis.database, [as_words(["set", number, 1]) for number in range(SIZE)]))
    paced.fill(["hset", "h"], SIZE, 2)
    paced.fill(["sadd", "s"], SIZE)
    paced("spop", "s", SIZE // 2)
    for head in (["del"], ["hdel", "h"], ["srem", "s"]):
        paced.fill(head, SIZE)
    assert list(paced.records.rows) == [layout.LAST_ID]


@pytest.mark.slow
def test_a_set_is_popped_until_empty_without_meeting_a_removed_record():
    paced = Paced()
    paced.fill(["sadd", "s"], SIZE)
    for left in range(SIZE, 0, -1):
        if left % 500 == 1:
            assert len(paced.redis("smembers", "s").items) == left
        assert paced.redis("spop", "s")
    assert paced.records.removed_steps == 0
    assert list(paced.records.rows) == [layout.LAST_ID]


@pytest.mark.slow
def test_removed_fields_and_keys_are_passed_in_slices():
    size = 3 * REMOVED_STEPS_MAX
    paced = Paced()
    paced("hset", "unacknowledged", "stuck", "task")
    paced.fill(["hset", "unacknowledged"], size, 2)
    paced.fill(["hdel", "unacknowledged"], size)
    assert paced("hkeys", "unacknowledged") == b"*1\r\n$5\r\nstuck\r\n"
    assert paced("hrandfield", "unacknowledged") == b"$5\r\nstuck\r\n"
    assert paced.scan("hscan", "unacknowledged") == 2
    paced.fill(["mset"], size, 2)
    paced.fill(["del"], size)
    paced("del", "unacknowledged")
    assert (paced("dbsize"), paced("keys", "*"), paced.scan("scan")) == (b":0\r\n", b"*0\r\n", 0)


@pytest.mark.parametrize(
    ("add", "scan", "words_each", "size"),
    [
        pytest.param("hset", "hscan", 2, 1_000_000, marks=pytest.mark.soak),
        pytest.param("hset", "hscan", 2, 100_000, marks=pytest.mark.slow),
        pytest.param("sadd", "sscan", 1, 100_000, marks=pytest.mark.slow),
    ],
)
def test_a_huge_collection_is_read_in_pages_and_removed_in_slices(add, scan, words_each, size):
    paced = Paced()
    records = paced.records
    paced.fill([add, "c"], size, words_each)
    assert paced.scan(scan, "c") == size * words_each

    records.steps = 0
    assert paced.redis("del", "c") == 1
    assert records.steps == 3
    deleted = records.rows.keys() & {layout.key_of(b"c"), DROPPED}
    records.undo(0)

    paced("pexpire", "c", 1)
    records.now_ms += 1
    assert paced("exists", "c") == b":0\r\n"
    assert records.steps == 3
    assert deleted == records.rows.keys() & {layout.key_of(b"c"), DROPPED} == {DROPPED}

    paced.drive(sweep(records), steps_max=2 * SLICE_KEYS_MAX + 2 * SCAN_AHEAD)
    assert list(records.rows) == [layout.LAST_ID]
