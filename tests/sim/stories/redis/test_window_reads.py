"""MGET and EXISTS in database 16 read all their keys from one state."""

from unittest.mock import patch

import msgspec
import pytest

from kvstore import levels
from kvstore.node.features import SUPPORTED
from kvstore.ports.redis.service.wire import NATIVE_DB
from kvstore.service.keys.txn import Txns
from kvstore.store.txn import apply, queries
from kvstore.wire import peer
from tests.sim.stages.bank import JSON, put
from tests.sim.stages.redis_stages import NIL, OK, RedisScript, bulk
from tests.sim.stages.script import N1, N2, N3
from tests.sim.stages.standby import Standby, cut, keys


def started(**how):
    """Two shards, and a key of each."""
    script = RedisScript(shards=2, **how)
    script.lead(N3, 1)
    return script, script.cluster.key_in(0), script.cluster.key_in(1)


def array(*replies):
    return b"*%d\r\n" % len(replies) + b"".join(replies)


@pytest.mark.parametrize("level", [pytest.param(levels.OLDEST, marks=pytest.mark.slow), SUPPORTED])
def test_no_read_shows_half_of_a_move_between_shards(level):
    script, one, other = started(level=level)
    script.put(N1, one, "v")
    script.network.delays[N2, N3] = 0.02
    reads = {"MGET": [], "EXISTS": [], "TOUCH": []}
    for source, target in [(one, other), (other, one)] * 2:
        for name, sent in reads.items():
            sent.append(script.begin(N2, f"{name} {one} {other}", database=NATIVE_DB))
        script.run(0.005)
        body = msgspec.json.encode({"then": [{"op": "delete", "key": source}, put(target, "v")]})
        assert script.ask(N1, "POST", "/v1/txn", body, JSON).status == 200
        script.run(0.5)
    replies = {name: {script.replies(each)[0] for each in sent} for name, sent in reads.items()}
    assert replies["MGET"] <= {array(bulk("v"), NIL), array(NIL, bulk("v"))}
    assert replies["EXISTS"] == replies["TOUCH"] == {b":1\r\n"}
    script.check()


def test_a_read_keeps_its_place_in_a_pipeline_and_answers_repeated_keys():
    script, one, other = started()
    mget, exists = f"MGET {one} {other} {one}", f"EXISTS {one} {other} {one}"
    steps = f"SET {one} a", mget, exists, f"SET {other} b", f"DEL {one}", mget, exists
    assert script.replies(script.begin(N2, *steps, database=NATIVE_DB)) == [
        *(OK, array(bulk("a"), NIL, bulk("a")), b":2\r\n"),
        *(OK, b":1\r\n", array(NIL, bulk("b"), NIL), b":1\r\n"),
    ]


@pytest.mark.parametrize(("name", "reply"), [("MGET", array(bulk("a"), NIL)), ("EXISTS", b":1\r\n")])
def test_a_run_of_reads_in_a_pipeline_is_one_transaction(name, reply):
    script, one, other = started()
    script.put(N1, one, "a")
    with patch.object(Txns, "run", autospec=True, side_effect=Txns.run) as run:
        replies = script.replies(script.begin(N2, *[f"{name} {one} {other}"] * 20, database=NATIVE_DB))
    assert (replies, run.call_count) == ([reply] * 20, 1)


def test_reads_that_are_too_large_together_are_answered_alone():
    script, one, other = started()
    for key in (one, f"{{{one}}}2"):
        script.put(N1, key, "v" * 100)
    with patch.object(apply, "READ_BYTES_MAX", 200), patch.object(queries, "READ_BYTES_MAX", 200):
        sent = script.begin(N2, f"MGET {one} {other}", f"MGET {{{one}}}2 {other}", database=NATIVE_DB)
        assert script.replies(sent) == [array(bulk("v" * 100), NIL)] * 2


def test_only_keys_of_several_hash_tags_have_the_limits_of_a_transaction():
    script, *_ = started(limits={"txn_ops_max": 2})
    for name in ("MGET", "EXISTS"):
        refusal = b"-ERR the command has 3 keys of several hash tags, txn_ops_max is 2\r\n"
        assert script.say(N2, f"{name} a b c", NATIVE_DB) == refusal
    assert script.say(N2, "MGET a b a b", NATIVE_DB) == array(*[NIL] * 4)
    assert script.say(N2, "MGET {t}a {t}b {t}c", NATIVE_DB) == array(*[NIL] * 3)


def test_large_values_refuse_an_mget_but_no_exists():
    script, one, other = started(redis={"reply_bytes_max": 2048})
    script.put(N1, one, "v" * 1500)
    assert b"redis.reply_bytes_max" in script.say(N2, f"MGET {one} {one} {other}", NATIVE_DB)
    with patch.object(queries, "READ_BYTES_MAX", 1000), patch.object(apply, "READ_BYTES_MAX", 1000):
        refusal = script.say(N2, f"MGET {one} {other}", NATIVE_DB)
        assert b"the reads of one shard have more than 1000 bytes" in refusal
        assert script.say(N2, f"EXISTS {one} {other}", NATIVE_DB) == b":1\r\n"
    assert script.process(N2).api.service.backend.answers.held_bytes == 0


def test_a_key_is_absent_from_its_deadline_on():
    script, one, other = started()
    assert script.say(N2, f"SET {one} v PX 30", NATIVE_DB) == OK
    script.run(0.06)
    assert script.say(N2, f"MGET {one} {other}", NATIVE_DB) == array(NIL, NIL)


@pytest.mark.slow
@pytest.mark.parametrize("level", [levels.OLDEST, SUPPORTED])
def test_a_read_that_a_shard_does_not_answer_may_be_tried_again(level):
    script, one, other = started(level=level)
    script.network.sift = lambda _source, _target, message: (
        None if isinstance(message, peer.RaftMessages) and message.shard == 1 else message
    )
    script.kill(N3)
    for name in ("MGET", "EXISTS"):
        assert script.say(N2, f"{name} {one} {other}", NATIVE_DB).startswith(b"-TRYAGAIN")


def test_a_standby_refuses_transactions_and_so_answers_key_by_key():
    script = Standby(shards=2)
    one, other = script.cluster.key_in(0), script.cluster.key_in(1)
    script.claim()
    script.feed(keys((one, "v")), cut(1))
    script.run(0.5)  # Until n2 knows of the standby, so that its connection asks for stale data.
    assert script.say(N2, f"MGET {one} {other}", NATIVE_DB) == array(bulk("v"), NIL)
    assert script.say(N2, f"EXISTS {one} {other}", NATIVE_DB) == b":1\r\n"
