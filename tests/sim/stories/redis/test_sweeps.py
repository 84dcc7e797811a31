"""The leader deletes the members of dropped collections and the keys of a flushed database, in slices."""

from unittest.mock import patch

import pytest

from kvstore.ports.redis.service import sweeps as redis_sweeps
from kvstore.ports.redis.service.sweeps import RedisSweeps
from kvstore.store.redis.space import prefix_of
from tests.sim.stages.redis_stages import NIL, OK, RedisScript, bulk
from tests.sim.stages.script import N1, N2, N3
from tests.support.shares import few

MEMBERS = [b"%d" % n for n in range(300)]


@pytest.fixture
def script():
    with patch.object(redis_sweeps, "SLICE_KEYS_MAX", 50):
        script = RedisScript()
        yield script
    assert not script.exits
    script.check()


@pytest.mark.parametrize("drop", few(["DEL s", "SET s string", "PEXPIRE s 100"], 1))
def test_a_dropped_collection_goes_in_slices_and_its_neighbours_stay(script, drop) -> None:
    script.replies(script.begin(N2, "SADD before a", [b"SADD", b"s", *MEMBERS], "SADD after a"))
    applied = script.machine().applied
    script.say(N2, drop)
    script.run(2.0)
    assert script.machine().applied - applied > len(MEMBERS) / 50
    assert (script.kinds().count(b"m"), b"g" in script.kinds()) == (2, False)
    assert (
        script.replies(script.begin(N3, "SMEMBERS before", "SMEMBERS after")) == [b"*1\r\n" + bulk("a")] * 2
    )


@pytest.mark.slow
@pytest.mark.parametrize("change", ["kill", "split"])
def test_the_next_leader_sweeps_without_a_command(script, change) -> None:
    with patch.object(RedisSweeps, "sweep"):
        script.replies(script.begin(N1, [b"SADD", b"s", *MEMBERS]))
        script.say(N1, "DEL s")
        script.kill(N1) if change == "kill" else script.split(2)
        script.run_until(lambda: b"g" in script.kinds(), 5.0, "the next leader has applied the delete")
        assert script.kinds().count(b"m") == len(MEMBERS)
    script.run(3.0)
    assert script.kinds() == b"n"
    assert "service" not in vars(script.process(N2).redis)


@pytest.mark.slow
@pytest.mark.parametrize(("add", "trim"), [("RPUSH k", "LTRIM k 0 0"), ("XADD k * f", "XTRIM k MAXLEN 1")])
def test_replacing_a_trimmed_collection_with_its_copy_frees_the_removed_items(script, add, trim) -> None:
    for _ in range(20):
        script.say(N1, f"{add} {'v' * 10_000}")
    with patch("kvstore.ports.redis.engine.tree.FREED_WORK_MAX", 1):
        script.say(N1, trim)
    assert script.machine().key_count > 10
    assert script.replies(script.begin(N1, "COPY k new", "RENAME new k")) == [b":1\r\n", OK]
    script.run(2.0)
    assert script.machine().key_count <= 3


def fill(script: RedisScript) -> None:
    script.say(N2, [b"MSET", *(word for n in range(1500) for word in (b"k%d" % n, b"v"))])
    script.replies(script.begin(N2, *(f"HSET h{n} f v" for n in range(20))))
    script.say(N2, "SET kept 1", database=1)


@pytest.mark.slow
def test_commands_wait_for_a_flush_however_long_it_takes_and_never_see_a_part_of_it(script) -> None:
    fill(script)
    with patch.object(RedisSweeps, "sweep"):
        flush = script.begin(N2, "FLUSHDB", "SET new 1")
        script.run(0.2)
        count = script.begin(N3, "EXISTS " + " ".join(f"k{n}" for n in range(1500)))
        assert script.say(N3, "GET kept", database=1) == bulk("1")
        script.run(7.0)
        assert (flush.replies, count.replies) == ([OK], [])
    assert (script.replies(flush), script.replies(count)) == ([OK, OK], [b":0\r\n"])
    script.run(2.0)
    assert (script.kinds(), script.say(N3, "GET new")) == (b"kn", bulk("1"))


def test_a_flush_is_completed_by_the_next_leader(script) -> None:
    fill(script)
    script.say(N2, "FLUSHDB")
    left = script.kinds().count(b"k")
    script.run_until(lambda: 0 < script.replica(N1).machine.key_count < left, 2.0, "a slice is deleted")
    script.kill(N1)
    assert script.replies(script.begin(N3, "DBSIZE", "GET k7")) == [b":0\r\n", NIL]


@pytest.mark.slow
def test_a_stream_of_newer_collections_does_not_keep_an_older_one_from_being_swept(script) -> None:
    script.say(N1, "SADD old a")
    old = next(script.machine().engine.scan(b"h" + prefix_of(0) + b"m", b"h" + prefix_of(0) + b"n"))[0]
    script.network.delays = {(N1, N2): 0.02, (N1, N3): 0.02}
    for turn in range(250):
        script.begin(N1, "SADD new a", "DEL new", *(["DEL old"] if turn == 100 else []))
        script.run(0.01)
    assert script.machine().head(old) is None
