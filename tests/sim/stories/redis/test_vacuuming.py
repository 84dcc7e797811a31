"""The leader frees what a command has removed from a collection, without any further write."""

from unittest.mock import patch

import pytest

from kvstore.ports.redis.engine import consumer_groups, tree
from kvstore.ports.redis.engine.commands import vacuum
from kvstore.ports.redis.service import vacuuming
from kvstore.ports.redis.service.vacuuming import Vacuuming
from tests.sim.stages.redis_stages import RedisScript, multi
from tests.sim.stages.script import N1, N2
from tests.support.shares import few

GONE = [f"{number:03}gone" for number in range(150)]


@pytest.fixture
def script(monkeypatch):
    monkeypatch.setattr(tree, "PAGE_BYTES_MAX", 150)
    monkeypatch.setattr(tree, "FREED_WORK_MAX", 1)
    monkeypatch.setattr(vacuum, "WORK_MAX", 10)
    monkeypatch.setattr(vacuuming, "TICK_WORK_MAX", 5)
    script = RedisScript()
    script.say(N1, "SET first 1")
    script.run(1.0)
    yield script
    assert not script.exits
    script.check()


def trim(script, name, *then):
    script.say(N2, f"ZADD {name} 0 kept " + " ".join(f"1 {each}" for each in GONE))
    script.say(N2, multi(f"ZREMRANGEBYSCORE {name} 1 1", *then))


def has_removed_items(script):
    return any(b"gone" in key + head for key, head in script.machine().engine.scan(b"h", b"i"))


def test_vacuuming_follows_a_renamed_key_goes_unnoticed_by_watch_and_ends(script):
    trim(script, "old", "RENAME old w")
    revision = script.watch(N2)
    assert has_removed_items(script)
    script.run(2.0)
    assert not has_removed_items(script)
    with patch.object(Vacuuming, "_send") as send:
        script.lead(N2)
        script.run(3.0)
    assert not send.called
    assert script.say(N2, multi("ZADD w 2 new", "ZCARD w", w=revision)) == b"*2\r\n:1\r\n:2\r\n"


@pytest.mark.parametrize("change", few(["kill", "split"], 1))
def test_a_new_leader_finds_what_an_earlier_one_has_left(script, change):
    with patch.object(Vacuuming, "on_tick"), patch.object(consumer_groups, "PURGED_MAX", 1):
        trim(script, "z")
        script.say(N2, multi("XGROUP CREATE x g 0 MKSTREAM", *["XADD x * f v"] * 20))
        script.say(N2, multi("XREADGROUP GROUP g gone STREAMS x >", "XGROUP DELCONSUMER x g gone"))
        script.kill(N1) if change == "kill" else script.split(2)
        assert has_removed_items(script)
    script.run(4.0)
    assert not has_removed_items(script)


@pytest.mark.slow
def test_more_bloated_keys_than_are_remembered_are_all_found(script, monkeypatch):
    monkeypatch.setattr(vacuuming, "NAMES_MAX", 2)
    with patch.object(Vacuuming, "on_tick"):
        for name in "abcde":
            trim(script, name)
    script.run(4.0)
    assert not has_removed_items(script)
