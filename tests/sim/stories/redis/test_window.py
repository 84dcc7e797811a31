"""The window while leaders change, shards split, and others write the same keys."""

import itertools
from unittest.mock import patch

import msgspec
import pytest

from kvstore.base.runtime.promises import Promise
from kvstore.ports.redis.service.origin import native_scans
from kvstore.ports.redis.service.wire import NATIVE_DB
from kvstore.store import commands
from kvstore.store.txn.ops import PREPARE
from kvstore.types import NodeId, ShardId
from kvstore.wire import peer
from tests.sim.stages import split_stages
from tests.sim.stages.bank import JSON, incr
from tests.sim.stages.redis_stages import NIL, OK, RedisScript, bulk, multi
from tests.sim.stages.script import N1, N2, N3

KEYS = [f"k{number}" for number in range(12)]


@pytest.fixture
def script():
    script = RedisScript()
    yield script
    assert not script.exits
    script.check()


@pytest.mark.slow
@pytest.mark.parametrize(("keys_max", "other_reply"), [(1, b"*1\r\n:1\r\n"), (0, b"*-1\r\n")])
def test_a_new_leader_knows_of_a_watched_key_that_came_and_went(script, monkeypatch, keys_max, other_reply):
    monkeypatch.setattr("kvstore.store.transient_keys.KEYS_MAX", keys_max)
    revision = script.watch(N2)
    script.say(N3, multi("INCR draft", "RENAME draft final"), NATIVE_DB)
    script.kill(N1)
    assert script.say(N2, multi("INCR n", draft=revision), NATIVE_DB) == b"*-1\r\n"
    assert script.say(N2, multi("INCR n", other=revision), NATIVE_DB) == other_reply
    assert script.say(N2, multi("INCR m", draft=script.watch(N2)), NATIVE_DB) == b"*1\r\n:1\r\n"


def test_an_append_whose_answer_is_lost_happens_once(script) -> None:
    script.hold(lambda source, target, message: (source, target) == (N1, N2))
    sent = script.begin(N2, "APPEND k x", database=NATIVE_DB)
    script.run(0.1)
    assert (sent.is_done, script.get(N3, "k").body) == (False, b"x")
    script.kill(N1)
    assert (script.replies(sent), script.get(N3, "k").body) == ([b":1\r\n"], b"x")


@pytest.mark.slow
def test_steps_that_meet_a_split_go_to_the_children_and_a_multi_over_both_does_nothing(script) -> None:
    split_stages.copy_ahead(script)
    split_stages.seal(script)
    appends = script.begin(N1, *(f"APPEND {key} {tail}" for tail in "ab" for key in KEYS), database=NATIVE_DB)
    both = script.begin(N1, multi(*(f"APPEND {key} m" for key in KEYS)), database=NATIVE_DB)
    assert script.replies(appends) == [b":1\r\n"] * 12 + [b":2\r\n"] * 12
    assert script.replies(both)[0].startswith(b"-CROSSSLOT")
    assert script.say(N2, f"MGET {' '.join(KEYS)}", NATIVE_DB) == b"*12\r\n" + bulk("ab") * 12


@pytest.mark.slow
def test_steady_writes_over_http_do_not_starve_a_command_on_their_key(script) -> None:
    writes, sent = [], None
    for turn in itertools.count():
        writes.append(script.send((N1, N2)[turn % 2], "POST", "/v1/kv/k?op=incr"))
        script.run(0.0002)
        if turn == 100:
            sent = script.begin(N3, "INCRBY k 1000000", database=NATIVE_DB)
        if sent is not None and sent.is_done:
            break
        assert turn < 1500, "the command starves"
    script.run(1.0)
    assert {write.status for write in writes} == {200}
    assert script.get(N2, "k").body == b"%d" % (1_000_000 + len(writes))


def test_a_key_is_absent_from_its_deadline_on(script) -> None:
    assert script.say(N2, "SET k v PX 30", NATIVE_DB) == OK
    script.run(0.04)
    assert (script.say(N3, "GET k", NATIVE_DB), script.get(N2, "k").status) == (NIL, 404)


@pytest.mark.slow
def test_a_delete_that_is_done_in_part_says_so(script) -> None:
    script.split(2)
    for key in KEYS:
        script.put(N1, key, "v")
    shard = script.cluster.shard_map.shard_of(b"k0")
    origin = next(name for name in (N1, N2, N3) if name != script.leader(shard))
    script.hold(
        lambda _source, _target, message: isinstance(message, peer.ForwardRedis) and message.shard == shard
    )
    assert script.say(origin, f"DEL {' '.join(KEYS)}", NATIVE_DB).startswith(b"-ERR outcome unknown")


def test_the_oldest_cursor_is_forgotten(script, monkeypatch) -> None:
    monkeypatch.setattr(native_scans, "CURSORS_MAX", 2)
    script.replies(script.begin(N1, "MSET a 1 b 2", database=NATIVE_DB))
    cursors = [script.say(N2, "SCAN 0 COUNT 1", NATIVE_DB).split()[2].decode() for _ in range(3)]
    assert script.say(N2, f"SCAN {cursors[0]}", NATIVE_DB).startswith(b"-ERR invalid cursor")
    assert script.say(N2, f"SCAN {cursors[1]}", NATIVE_DB) == b"*2\r\n" + bulk("0") + b"*1\r\n" + bulk("b")


def commit_only_in_shard_1(script: RedisScript, coordinator: NodeId) -> str:
    """A transaction sets a key in each shard to 1, and a client reads one. Returns the key of shard 0, which
    has only prepared it so far."""
    keys = [script.cluster.key_in(shard) for shard in (0, 1)]
    sift = script.network.sift or (lambda _source, _target, message: message)

    def lose_decisions(source, target, message):
        is_write = isinstance(message, peer.ForwardWrite) and message.shard == 0
        if is_write and commands.decode(message.command)[1][0][0] != PREPARE:
            return None
        return sift(source, target, message)

    script.network.sift = lose_decisions
    script.send(
        coordinator, "POST", "/v1/txn", msgspec.json.encode({"then": [incr(k, 1) for k in keys]}), JSON
    )
    script.run(0.05)
    assert script.value(coordinator, keys[1]) == "1"
    assert script.replica(script.leader(0)).machine.intents.exclusive_count
    return keys[0]


@pytest.mark.slow
def test_a_read_that_pauses_misses_no_transaction_that_was_seen_before_it() -> None:
    script = RedisScript(shards=2)
    key, process = commit_only_in_shard_1(script, N3), script.process(N2)
    pause = Promise()
    with patch.object(process.api.service.backend.turns, "next", return_value=pause) as pauses:
        read = script.begin(N2, multi(*[f"GET {{{key}}}other"] * 600, f"GET {key}"), database=NATIVE_DB)
        script.run_until(lambda: pauses.called, 1.0, "the read pauses")
    script.mend()
    script.run_until(lambda: not script.replica(N2).machine.intents.locks, 4.0, "the decision arrives")
    pause.resolve(None)
    assert script.replies(read)[0].endswith(bulk("1"))


def test_nor_does_a_read_at_a_replica_that_has_lost_touch() -> None:
    script = RedisScript(shards=2)
    script.hold(
        lambda _, target, message: (
            target == N2 and isinstance(message, peer.RaftMessages) and message.shard == 0
        )
    )
    script.process(N1).node.transfers.ask(ShardId(0), N3)
    script.run(0.05)
    assert script.say(N2, f"DEL {script.cluster.key_in(0)}", NATIVE_DB) == b":0\r\n"
    read = script.begin(N2, f"GET {commit_only_in_shard_1(script, N1)}", database=NATIVE_DB)
    script.run(0.05)
    script.mend()
    assert script.replies(read) == [bulk("1")]
