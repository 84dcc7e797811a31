"""Commands that do not change a large value do not write it, and those that do not need it do not read it."""

import re
from unittest.mock import patch

import pytest

from kvstore.node.disk import layouts
from kvstore.node.telemetry.metrics import NodeMetrics
from kvstore.server.scrape import fill_conversions
from kvstore.store import commands
from kvstore.store.format import keys
from kvstore.wire import peer
from tests.sim.stages.redis_stages import OK, RedisScript, bulk, multi
from tests.sim.stages.script import N1, N2, N3

LARGE = "v" * 20_000


def with_page(database=0, **options):
    script = RedisScript(**options)
    script.say(N1, f"SET page {LARGE}", database)
    script.run_until(lambda: not script.machine().needs_separation(), 5.0, "the value has its own record")
    return script


@pytest.mark.slow
@pytest.mark.parametrize("database", [0, 16])
def test_a_new_deadline_costs_little_in_the_log_and_in_the_tablet(database):
    script, written = with_page(database), []
    script.machine().on_write = lambda writes: written.extend(filter(None, writes.values()))
    with patch.object(commands, "payload", wraps=commands.payload) as payload:
        assert script.say(N2, "GETEX page EX 40", database) == bulk(LARGE)
        for step in ("EXPIRE page 50", "PERSIST page", "EXPIRE page 900"):
            assert script.say(N2, step, database) == b":1\r\n"
    logged = [command for call in payload.call_args_list for command in call.args[1]]
    assert logged
    assert sum(map(len, logged + written)) < 4000
    script.lead(N2)
    assert script.say(N2, "GET page", database) == bulk(LARGE)
    assert 800 < int(script.say(N2, "TTL page", database)[1:]) <= 900
    script.check()


@pytest.mark.slow
@pytest.mark.parametrize("history_bytes", [0, 1])
def test_a_resent_getex_gets_the_value_that_it_read_or_an_error(history_bytes):
    script = with_page(history={"bytes": history_bytes})
    held = script.hold_all(peer.ForwardReply)
    sent = script.begin(N2, "GETEX page EX 40")
    script.run_until(lambda: bool(held), 1.0, "the answer is lost")
    script.say(N1, "SET page new")
    script.mend()
    script.lead(N2)
    [reply] = script.replies(sent)
    assert reply.startswith(b"-") if history_bytes else reply == bulk(LARGE)
    assert script.say(N2, "TTL page") == b":-1\r\n"


def test_a_value_that_changes_after_its_deadline_is_written():
    script = with_page(nodes=1)
    script.say(N1, multi("EXPIRE page 50", f"SETRANGE page {len(LARGE) - 1} w"))
    assert script.say(N1, "GET page") == bulk(LARGE[:-1] + "w")


def test_a_touched_value_outlives_the_history():
    script = with_page(nodes=1, history={"bytes": 1})
    script.say(N1, "EXPIRE page 50")
    script.say(N1, "SET other 1")
    assert script.machine().compacted == script.machine().revision
    assert script.say(N1, "GET page") == bulk(LARGE), "the value is lost"


def test_commands_on_names_read_no_large_value():
    script = with_page(nodes=1)
    engine = script.machine().engine
    with patch.object(engine, "get", wraps=engine.get) as get:
        steps = ("SCAN 0 TYPE string", "KEYS *", "EXISTS page", "TTL page", "TYPE page", "FLUSHDB")
        replies = [script.say(N1, step) for step in steps]
    names = b"*1\r\n" + bulk("page")
    assert replies == [b"*2\r\n" + bulk("0") + names, names, b":1\r\n", b":-1\r\n", b"+string\r\n", OK]
    assert not [call for call in get.call_args_list if call.args[0].startswith(keys.VALUE)]


@pytest.mark.slow
def test_values_move_only_while_all_disks_have_room_and_their_old_copies_are_dropped():
    script = RedisScript()
    files, engine = script.cluster.machines[N2].files, script.machine().engine
    files.capacity_bytes = script.cluster.config.storage.free_bytes_min * 3 // 2
    script.run(3)
    assert script.say(N1, f"SET page {LARGE * 60}") == OK
    script.run(3)
    assert script.machine().needs_separation()
    files.capacity_bytes = None
    with patch.object(engine, "rewrite", wraps=engine.rewrite) as rewrite:
        script.run_until(lambda: rewrite.called, 120.0, "the files are rewritten")
    rewrite.assert_called_with(b"", drops_overwritten=True)
    assert not script.machine().needs_separation()


@pytest.mark.slow
def test_the_leader_shows_whether_a_conversion_is_paused_running_or_done(caplog):
    def shown(name):
        fill_conversions(metrics := NodeMetrics(), script.process(name).node)
        return [state for state in ("running", "paused") if metrics.storage_conversions.of(state).value]

    caplog.set_level("INFO", layouts.__name__)
    script = RedisScript()
    files = script.cluster.machines[N2].files
    files.capacity_bytes = script.cluster.config.storage.free_bytes_min * 3 // 2
    script.run(3)
    assert shown(N1) == []
    script.say(N1, f"SET page {LARGE}")
    script.run(1)
    assert (shown(N1), shown(N2)) == (["paused"], [])
    script.lead(N3)
    script.run(3)
    assert (shown(N1), shown(N3)) == ([], ["paused"])
    files.capacity_bytes = None
    script.run_until(
        lambda: script.process(N3).node.disk.layouts.conversions[0].value == "running", 30.0, "room"
    )
    assert shown(N3) == ["running"]
    script.run(1)
    assert shown(N3) == []
    assert re.findall(r"layout conversion is (\w+)", caplog.text) == ["paused", "paused", "running", "done"]
