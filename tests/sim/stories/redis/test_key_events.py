"""Key events, and the setting that turns them on. The comparison with redis-server checks their names."""

import json

import pytest

from kvstore.rules.access import tokens
from kvstore.store import commands
from kvstore.store.redis.space import EVENT_SETTINGS
from tests.sim.stages.redis_channels import Client, subscriber
from tests.sim.stages.redis_stages import NIL, OK, RedisScript, multi
from tests.sim.stages.script import N1, N2, N3
from tests.support.users import as_user, token_of

SETTING = "notify-keyspace-events"


def listening(flags, **options):
    script = RedisScript(**options)
    assert Client(script, N2)("CONFIG", "SET", SETTING, flags) == "OK"
    return script, subscriber(script, N3, "PSUBSCRIBE __key*")


def event(name, key, database=0):
    return f"__keyevent@{database}__:{name} {key}"


@pytest.mark.slow
def test_a_key_that_nobody_touches_expires_with_one_event():
    script, listener = listening("KEx")
    script.say(N1, "SET a 1 PX 200", database=3)
    assert listener.messages(1.0) == ["__keyspace@3__:a expired", event("expired", "a", 3)]
    assert (script.say(N2, "GET a", database=3), listener.messages()) == (NIL, [])


@pytest.mark.slow
def test_a_key_that_a_command_and_the_store_both_expire_has_one_event():
    script, listener = listening("Ex", redis={"script_ms_max": 5000})
    expiry = script.process(N1).node.keys.expiry
    expiry.sweep = lambda: None
    script.say(N1, "SET a 1 PX 50")
    script.run(0.2)
    delays = iter([0.0, 1.0])
    script.cluster.lua_delay_s = lambda: next(delays, 0.0)
    scan = script.begin(N2, [b"EVAL", b"return redis.call('KEYS', '*')", b"0"])
    script.run(0.3)
    del expiry.sweep
    assert script.replies(scan) == [b"*0\r\n"]
    assert listener.messages() == [event("expired", "a")], "wrong: not once"


def test_writes_that_are_undone_send_no_events():
    script, listener = listening("AE", redis={"reply_bytes_max": 2048})
    assert script.say(N1, "SETRANGE large 3000 x") == b":3001\r\n"
    assert script.say(N1, multi("SET a 1", "GET large")).endswith(b"nothing was written\r\n")
    assert script.say(N1, multi("SET b x", "INCR b", "DEL b")).startswith(b"*3")
    expected = [event("setrange", "large"), event("set", "b"), event("del", "b")]
    assert listener.messages() == expected, "wrong: events of undone writes"


@pytest.mark.slow
def test_a_woken_pop_sends_its_events_after_those_of_the_push():
    script, listener = listening("AE")
    script.block(N2, "BLPOP jobs 0")
    script.say(N1, "RPUSH jobs a")
    assert listener.messages() == [event(name, "jobs") for name in ("rpush", "lpop", "del")]


def test_events_do_not_keep_a_delete_from_a_full_disk():
    script, listener = listening("gE")
    script.say(N1, "SET a 1")
    script.process(N1).node.router.refuses_growth = lambda replica: True
    assert script.say(N1, multi("PUBLISH news m", "DEL a")).startswith(b"-OOM")
    assert (script.say(N1, "DEL a"), listener.messages()) == (b":1\r\n", [event("del", "a")])


@pytest.mark.slow
def test_concurrent_changes_leave_all_databases_with_one_setting():
    script = RedisScript()
    clients = [Client(script, name) for name in (N1, N2, N3)]
    for client, flags in zip(clients, ("Eg", "Kx", "KEl"), strict=True):
        client.link.send(("CONFIG", "SET", SETTING, flags))
    script.run(1.0)
    assert [client.received for client in clients] == [["OK"]] * 3
    assert Client(script, N1)("CONFIG GET notify*")[1] in ("gE", "xK", "lKE")


def test_after_half_a_change_only_the_common_flags_are_reported():
    script, _ = listening("AKE")
    put = commands.encode(None, [commands.put(EVENT_SETTINGS[4], b"2 xE")])
    script.process(N1).node.router.write(0, put, False, 1e9)
    script.run(0.1)
    client = Client(script, N2)
    assert client("CONFIG GET " + SETTING) == [SETTING, "xE"]
    assert (client("CONFIG", "SET", SETTING, "KEA"), client("CONFIG GET " + SETTING)[1]) == ("OK", "AKE")


def test_during_an_outage_only_a_question_for_this_setting_fails():
    script, _ = listening("AE")
    script.kill(N1, N2)
    client = Client(script, N3)
    assert client("CONFIG GET " + SETTING).startswith("TRYAGAIN")
    assert client("CONFIG GET [ns][oa][tv]*") == ["save", ""]


@pytest.mark.slow
def test_the_setting_survives_a_split_and_a_restart_of_all_nodes():
    script, _ = listening("Ex$")
    script.split(2)
    script.kill(N1, N2, N3)
    script.restart(N1, N2, N3)
    script.run(3.0)
    listener = subscriber(script, N3, "PSUBSCRIBE __key*")
    for database in range(16):
        assert script.say(N2, "SET a 1 PX 100", database) == OK
    expected = [event(name, "a", database) for name in ("set", "expired") for database in range(16)]
    assert sorted(listener.messages(1.0)) == sorted(expected)
    assert Client(script, N1)("CONFIG", "SET", SETTING, "") == "OK"
    assert (script.say(N2, "SET a 1 PX 100"), listener.messages(1.0)) == (OK, [])
    script.check()


@pytest.mark.parametrize("key_count", [1, pytest.param(3000, marks=pytest.mark.slow)])
def test_the_setting_survives_a_flush(key_count):
    script, listener = listening("gE")
    assert script.say(N1, "MSET " + " ".join(f"{number} 1" for number in range(key_count))) == OK
    assert script.replies(script.begin(N1, "FLUSHDB", "SET a 1", "DEL a")) == [OK, OK, b":1\r\n"]
    assert listener.messages() == [event("del", "a")]


@pytest.mark.slow
def test_the_channels_of_a_database_need_its_grant():
    script, _ = listening("AKE")

    def put(path, **body):
        assert script.ask(N1, "PUT", path, json.dumps(body).encode(), as_user("root")).status == 200
        script.run(0.3)

    for user, grants in {"root": ["admin"], "ann": ["redis 0", "redis-pubsub"]}.items():
        put(f"/v1/roles/{user}", grants=grants)
        token = token_of(user)
        put(f"/v1/users/{user}", roles=[user], tokens={tokens.id_of(token): tokens.hash_of(token)})
    put("/v1/auth", mode="on")
    ann, root, listener, other = (Client(script, N2) for _ in range(4))
    for client, user in ((ann, "ann"), (root, "root"), (listener, "ann"), (other, "root")):
        assert client("AUTH", token_of(user)) == "OK"
    other("SUBSCRIBE __keyspace@1__:secret")
    other("SUBSCRIBE __keyspace@0__:open")
    assert len(root("PUBSUB CHANNELS")) == 2
    for database in (16, 0):
        assert (ann("SELECT", database), ann("PUBSUB CHANNELS")) == ("OK", ["__keyspace@0__:open"])
        assert ann("PUBSUB NUMSUB __keyspace@1__:secret")[1] == 0
        for channel in ("__keyevent@1__:expired", "__keyevent@00__:expired", "__keyspace@x"):
            assert ann("PUBLISH", channel, "session").startswith("NOPERM")
    assert ann("EVAL", "return redis.call('publish', '__keyevent@1__:del', 'a')", 0).startswith("NOPERM")
    assert (ann("PUBLISH __keyspace@0__:open del"), ann("PUBLISH news m")) == (1, 0)

    listener("PSUBSCRIBE __keyevent@*")
    assert (root("SET a 1"), listener.messages()) == ("OK", [event("set", "a")])
    put("/v1/roles/ann", grants=["redis-pubsub"])
    assert (root("SET a 2"), listener.messages()) == ("OK", [])
