"""A command that is too large for one log entry is staged in several, and takes effect whole and once."""

from unittest.mock import patch

import pytest

from kvstore.base.runtime.promises import sleep
from kvstore.ports.redis.service.execution import executor
from kvstore.ports.redis.service.execution.large import MEMORY_TIMES
from kvstore.ports.redis.service.leader import sequencer
from kvstore.store.format import keys
from kvstore.store.redis.space import prefix_of
from kvstore.store.splits import copier
from kvstore.wire import peer
from tests.sim.stages.redis_stages import OK, RedisScript, bulk, multi
from tests.sim.stages.script import N1, N2, N3
from tests.sim.world.large_commands import small_parts

ITEMS = [f"{number:03}" * 100 for number in range(40)]
ALL = b"*40\r\n" + b"".join(map(bulk, ITEMS))
PUSH = f"RPUSH q {' '.join(ITEMS)}"


@pytest.fixture
def script(request):
    with small_parts():
        script = RedisScript(**getattr(request, "param", {}))
        yield script
        script.run(1.0)
    assert not script.exits
    assert not any(script.machine().engine.scan(keys.STAGED_WRITES, b"y"))
    assert not any(each.node.router.budget.used_bytes for each in script.cluster.processes.values())


def slow_down(script, name=N1):
    """Each slice of a command, and each part, takes 20 ms."""
    backend = script.process(name).api.service.backend
    backend.turns.next = lambda: sleep(backend.runtime, 0.02)


def half_staged(script, step):
    slow_down(script)
    sent, engine = script.begin(N2, step), script.machine().engine
    script.run_until(lambda: engine.get(keys.staged_writes(1)) is not None, 2.0, "a part is staged")
    return sent


def test_it_has_one_revision_and_other_calls_pass_while_it_is_staged(script) -> None:
    revision, sent = script.machine().revision, half_staged(script, PUSH)
    assert script.say(N3, "LLEN q") == b":0\r\n"
    script.put(N3, "other", "1")
    assert not sent.is_done
    assert (script.replies(sent), script.machine().revision) == ([b":40\r\n"], revision + 2)
    assert script.say(N3, "LRANGE q 0 -1") == script.say(N2, "LPOP q 99") == ALL


@pytest.mark.slow
@pytest.mark.parametrize("event", [lambda s: s.kill(N1), lambda s: s.lead(N3), lambda s: s.split(2)])
def test_it_runs_once_if_its_leader_or_shard_changes(script, event) -> None:
    sent = half_staged(script, PUSH)
    event(script)
    assert (script.replies(sent), script.say(N3, "LRANGE q 0 -1")) == ([b":40\r\n"], ALL)


@pytest.mark.slow
def test_a_resent_pop_gets_the_same_reply_from_the_next_leader(script) -> None:
    script.say(N1, PUSH)
    lost, sent = script.hold_all(peer.ForwardReply), script.begin(N2, "LPOP q 99")
    script.run_until(lambda: bool(lost), 2.0, "the answer is sent")
    script.kill(N1)
    script.mend()
    assert script.replies(sent) == [ALL]


@pytest.mark.slow
def test_a_blocked_pop_gets_a_large_reply(script) -> None:
    blocked = script.block(N3, "BLMPOP 0 1 q LEFT COUNT 99")
    script.say(N2, PUSH)
    assert script.replies(blocked) == [b"*2\r\n" + bulk("q") + ALL]


@pytest.mark.slow
@pytest.mark.parametrize("script", [{"nodes": 4}], indirect=True)
def test_a_node_without_a_replica_gets_a_large_reply_in_pieces(script) -> None:
    [name] = [name for name, each in script.cluster.processes.items() if 0 not in each.node.host.replicas]
    script.say(name, PUSH)
    script.hold(lambda _, __, sent: isinstance(sent, peer.ForwardReply) and len(sent.payload) > 3000)
    assert script.say(name, "LRANGE q 0 -1") == ALL


@pytest.mark.slow
def test_a_disk_that_fills_up_refuses_it_and_takes_a_large_delete(script) -> None:
    assert script.say(N1, f"MSET {' x '.join(ITEMS)} x") == OK
    sent = half_staged(script, PUSH)
    with patch.object(script.process(N1).node.router, "refuses_growth", return_value=True):
        assert script.replies(sent)[0].startswith(b"-OOM")
        assert script.machine().engine.get(keys.STAGING) is None
        assert script.say(N2, f"DEL q {' '.join(ITEMS)}") == b":40\r\n"


@pytest.mark.slow
def test_a_quota_counts_it_whole(script) -> None:
    quota = b'{"redis": 0, "max_bytes": 20000}'
    assert script.ask(N1, "PUT", "/v1/quotas/jobs", quota).status < 300
    script.run(1.0)
    assert script.say(N2, PUSH) == b":40\r\n"
    assert script.say(N2, PUSH).startswith(b"-OOM")
    assert script.say(N2, "LPOP q 99") == ALL


@pytest.mark.slow
def test_a_node_runs_one_at_a_time(script) -> None:
    script.say(N1, PUSH)
    write = half_staged(script, PUSH.replace("q", "other"))
    read = script.begin(N1, "LRANGE q 0 -1")
    script.run(0.08)
    assert (read.is_done, write.is_done) == (False, False)
    assert 2 * len(ALL) <= script.process(N1).node.router.budget.used_bytes / MEMORY_TIMES < 3 * len(ALL)
    assert (script.replies(read), script.replies(write)) == ([ALL], [b":40\r\n"])


@pytest.mark.slow
def test_commands_that_outgrow_the_budget_leave_half_of_it_and_all_end(script) -> None:
    script.say(N1, PUSH)
    budget = script.process(N1).node.router.budget
    budget.bytes_max = 10_000
    write = half_staged(script, PUSH.replace("q", "other"))
    reads = [script.begin(N1, "LRANGE q 0 -1") for _ in range(2)]
    script.run(0.05)
    assert budget.used_bytes == 5000
    assert [*map(script.replies, (write, *reads))] == [[b":40\r\n"], [ALL], [ALL]]


@pytest.mark.slow
@pytest.mark.parametrize(("place", "waits"), [(b"1", False), (b"i", True)])
def test_a_script_waits_for_its_turn_only_if_it_keeps_what_it_reads(place, waits) -> None:
    script = RedisScript(nodes=1)
    script.say(N1, [b"SET", b"blob", bytes(1_000_000)])
    source = b"local t = {} for i = 1, 20 do t[%b] = redis.call('GETRANGE', 'blob', i, -1) end return 7"
    with patch.object(executor.LargeCommands, "admits", return_value=False):
        sent = script.begin(N1, [b"EVAL", source % place, b"0"])
        script.run(0.5)
        assert sent.is_done != waits
        assert (script.process(N1).node.router.budget.used_bytes > executor.COMMAND_BYTES_MAX) == waits
    assert script.replies(sent) == [b":7\r\n"]


@pytest.mark.slow
def test_a_long_read_sees_none_or_all_of_it(script) -> None:
    slow_down(script, N3)
    read = script.begin(N3, multi("LLEN q", *["GET none"] * 999, f"EXISTS {'a ' * 5000}", "LLEN q"))
    script.run(0.03)
    script.say(N1, PUSH)
    assert not read.is_done
    lines = script.replies(read)[0].split()
    assert lines[1] == lines[-1]


@pytest.mark.slow
def test_a_split_copies_it_in_slices(script) -> None:
    with patch.object(copier, "FOLLOWED_RECORDS_MAX", 5):
        script.set_cluster(shards=2)
        script.run_until(lambda: script.replica(N1).is_ready_to_seal, 10.0, "the copy is whole")
        script.say(N1, PUSH)
        script.wait_for_splits(2)
    assert script.cluster.shard_map.shard_of(prefix_of(0))
    assert {script.say(name, "LRANGE q 0 -1") for name in (N1, N2, N3)} == {ALL}


@pytest.mark.slow
def test_keys_that_keep_expiring_do_not_starve_it() -> None:
    with small_parts(), patch.object(sequencer, "FULL_RECORDS", 10):
        script, names = RedisScript(), [f"{number:04}" * 60 for number in range(100)]
        script.say(N1, multi(*(f"SET {name} 1 PX {100 * at + 100}" for at, name in enumerate(names))))
        slow_down(script)
        assert script.say(N2, f"DEL {' '.join(names)}").startswith(b":"), "starved"
        script.say(N2, "SET brief 1 PX 10")
        script.run_until(lambda: not script.kinds(), 1.0, "expiry goes on")


@pytest.mark.slow
@pytest.mark.parametrize("script", [{"redis": {"command_bytes_max": 20_000}}], indirect=True)
def test_beyond_its_limit_it_is_refused_and_nothing_is_logged(script) -> None:
    applied = script.machine().applied
    assert b"larger than redis.command_bytes_max, 20000" in script.say(N2, multi(PUSH, "LRANGE q 0 -1"))
    assert script.machine().applied == applied
