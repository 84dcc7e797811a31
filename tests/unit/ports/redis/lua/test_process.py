"""Scripts in a real child process, under their limits."""

import asyncio
import logging
import os
import re
import signal
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import patch

import pytest

from kvstore.base.config.settings import RedisSettings
from kvstore.base.runtime.aio import AioRuntime
from kvstore.ports.redis.engine.execution import run_command, run_multi
from kvstore.ports.redis.lua.process import LuaProcess
from kvstore.ports.redis.service import scripts
from tests.support.http_socket import until
from tests.unit.ports.redis.engine.memory import MemoryRedis, as_words

LOOP = "while true do end"
PATIENT_MS = 200_000


class Leader:
    """Runs commands as a shard's leader does."""

    def __init__(self, runtime, has_script_ms_max=False, **settings):
        self.redis = MemoryRedis()
        self.started = []
        self.backend = SimpleNamespace(
            runtime=runtime,
            config=SimpleNamespace(
                redis=RedisSettings(**{"script_ms_max": PATIENT_MS, **settings}),
                has_script_ms_max=has_script_ms_max,
            ),
            view=SimpleNamespace(me="n7"),
        )
        self.scripts = scripts.Scripts(self.backend, lambda: self.start_interpreter())

    def start_interpreter(self):
        self.started.append(LuaProcess(self.backend.runtime, self.backend.config.redis.script_bytes_max))
        return self.started[-1]

    @property
    def pid(self):
        return self.started[-1]._child.pid

    def eval(self, source, *arguments, shard=0):
        return self.drive(run_command(self.redis.database, as_words(["EVAL", source, 0, *arguments])), shard)

    async def drive(self, work, shard=0):
        answer = None
        try:
            while True:
                request = work.send(answer)
                answer = None if request is None else await self._ask(shard, request)
        except StopIteration as stop:
            return stop.value

    async def _ask(self, shard, request):
        future = asyncio.get_running_loop().create_future()
        self.scripts.ask(shard, request).on_done(
            lambda done: future.done() or future.set_result(done.result())
        )
        return await future


@pytest.fixture
async def leader_with():
    runtime, leaders = AioRuntime(), []

    def make(**settings):
        leaders.append(Leader(runtime, **settings))
        return leaders[-1]

    yield make
    for leader in leaders:
        for interpreter in leader.started:
            interpreter.kill("the test is over")
    assert runtime.stop(60) == []


def environment_of(pid):
    return Path(f"/proc/{pid}/environ").read_bytes()


def is_running(pid):
    try:
        return Path(f"/proc/{pid}/stat").read_text().split()[2] != "Z"
    except OSError:
        return False


@pytest.mark.slow
async def test_one_child_serves_many_scripts_and_large_values(leader_with):
    leader, large = leader_with(), os.urandom(3 << 20)
    assert leader.started == []
    assert await leader.eval("return redis.call('SET', 'a', ARGV[1])", large) == b"+OK\r\n"
    assert await leader.eval("return redis.call('GET', 'a')") == b"$%d\r\n%b\r\n" % (len(large), large)
    assert await leader.eval("error('x')") != await leader.eval("return 1") == b":1\r\n"
    assert len(leader.started) == 1


@pytest.mark.parametrize(
    "endless",
    [
        LOOP,
        f"while true do pcall(function() {LOOP} end) end",
        "string.find(string.rep('a', 5000), 'a-a-a-a-a-a-b')",
        "while true do redis.call('GET', 'a') end",
    ],
)
@pytest.mark.parametrize("is_set", [True, pytest.param(False, marks=pytest.mark.slow)])
async def test_a_script_is_killed_at_its_time_limit_while_the_loop_turns(leader_with, endless, is_set):
    leader = leader_with(script_ms_max=100, has_script_ms_max=is_set)
    running = asyncio.ensure_future(leader.eval(f"redis.call('SET', 'a', 1) {endless}"))
    turns = 0
    while not running.done():
        await asyncio.sleep(0)
        if leader.started and leader.started[0].ready.is_done and leader.started[0].is_alive:
            turns, pid = turns + 1, leader.pid
    assert (
        running.result()
        == b"-ERR the script ran longer than redis.script_ms_max, 100 ms; nothing was written\r\n"
    )
    assert leader.redis.records.rows == {}
    assert turns > 0
    await until(lambda: not Path(f"/proc/{pid}").exists())


@pytest.mark.slow
async def test_the_scripts_of_a_multi_share_a_time_limit_that_is_set(leader_with):
    leader = leader_with(script_ms_max=100, has_script_ms_max=True)
    script = as_words(["EVAL", "redis.call('SET', 'a', 1) for i = 1, 1e6 do end", 0])
    reply = await leader.drive(run_multi(leader.redis.database, [script] * 10_000))
    assert reply.startswith(b"-ERR the script ran longer than")
    assert leader.redis.records.rows == {}


@pytest.mark.slow
@pytest.mark.parametrize(
    "greedy",
    [
        "local t = {} for i = 1, 1e9 do t[i] = i .. '' end",
        "pcall(string.rep, 'x', 2^26)",
        "xpcall(function() return string.rep('x', 2^26) end, type)",
        "coroutine.resume(coroutine.create(function() return string.rep('x', 2^26) end))",
        "local t = {1} for i = 1, 60 do t = {t, t} end return t",
        "local t = {} for i = 1, 1e9 do t[i] = redis.call('GET', 'big') .. i end",
        "local t = {} for i = 1, 1e9 do t[i] = redis.sha1hex(i) end",
    ],
)
async def test_a_script_is_killed_at_its_memory_limit(leader_with, greedy):
    leader = leader_with(script_bytes_max=2 << 20)
    leader.redis("SET", "big", b"x" * 100_000)
    reply = await leader.eval(f"redis.call('SET', 'a', 1) {greedy}")
    assert reply.startswith(b"-ERR the script needs more memory than redis.script_bytes_max, 2097152 bytes")
    assert leader.redis("GET", "a") is None
    assert await leader.eval("return 1") == b":1\r\n"


@pytest.mark.slow
async def test_a_script_that_loops_delays_no_other_shard_and_may_be_abandoned(leader_with):
    leader = leader_with()
    looping = asyncio.ensure_future(leader.eval(f"redis.call('SET', 'a', 1) {LOOP}"))
    await until(lambda: leader.redis("GET", "a"))
    assert await leader.eval("return 1", shard=1) == b":1\r\n"
    looping.cancel()
    assert await leader.eval("return 2") == b":2\r\n"
    assert [interpreter.is_alive for interpreter in leader.started] == [False, True, True]


@pytest.mark.slow
async def test_a_dead_child_fails_only_its_script_and_is_replaced(leader_with):
    leader = leader_with()
    looping = asyncio.ensure_future(leader.eval(f"redis.call('SET', 'a', 1) {LOOP}"))
    await until(lambda: leader.redis("GET", "a"))
    os.kill(leader.pid, signal.SIGKILL)
    assert await looping == b"-ERR the Lua process has ended; nothing was written\r\n"
    assert await leader.eval("return redis.call('EXISTS', 'a')") == b":0\r\n"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("excess", "limit"), [(LOOP, b"script_ms_max"), ("string.rep('x', 2^30)", b"script_bytes_max")]
)
async def test_the_calls_that_ran_ahead_of_a_killed_script_are_undone(leader_with, excess, limit):
    leader = leader_with(script_ms_max=2000 if excess == LOOP else PATIENT_MS)
    source = f"local n = redis.call('INCR', 'n') if n == 3 then {excess} end return n"
    assert [await leader.eval(source), await leader.eval(source)] == [b":1\r\n", b":2\r\n"]
    assert limit in await leader.eval(source)
    assert leader.redis("GET", "n") == b"2"


async def test_an_idle_child_ends(leader_with, monkeypatch):
    monkeypatch.setattr(scripts, "IDLE_S_MAX", 0.01)
    leader = leader_with(script_ms_max=500)
    await leader.eval("return 1")
    await until(lambda: not leader.started[0].is_alive)


@pytest.mark.slow
async def test_the_child_inherits_no_files_and_no_environment(leader_with, monkeypatch, tmp_path):
    monkeypatch.setenv("KVSTORE_TOKEN", "secret")
    leader = leader_with()
    with (tmp_path / "lock").open("w") as lock:
        os.set_inheritable(lock.fileno(), True)
        await leader.eval("return 1")
    assert sorted(os.listdir(f"/proc/{leader.pid}/fd")) == ["0", "1", "2"]
    assert b"secret" not in environment_of(leader.pid)


@pytest.mark.slow
async def test_log_lines_are_quoted_and_bounded(leader_with, caplog):
    with caplog.at_level(logging.WARNING):
        await leader_with().eval("for i = 1, 500 do redis.log(redis.LOG_WARNING, 'a\\n', i) end")
    assert caplog.messages[0] == "a script says b'a\\n 1'"
    assert len(caplog.messages) == 100


async def test_a_leader_without_lupa_names_itself_and_the_remedy(leader_with):
    leader = leader_with()
    leader.start_interpreter = lambda: None
    reply = await leader.eval("return 1")
    assert b"node n7" in reply
    assert b"pip install ." in reply


async def test_a_child_that_cannot_start_fails_the_script(leader_with, monkeypatch, tmp_path):
    monkeypatch.setattr(sys, "executable", str(tmp_path / "python"))
    assert (await leader_with().eval("return 1")).startswith(b"-ERR the Lua process could not be started")


NODE = f"""
import asyncio
from tests.unit.ports.redis.lua.test_process import AioRuntime, Leader, until

async def main():
    leader = Leader(AioRuntime())
    looping = asyncio.ensure_future(leader.eval("redis.call('SET', 'a', 1) {LOOP}"))
    await until(lambda: leader.redis("GET", "a"))
    print(leader.pid, flush=True)
    await looping

asyncio.run(main())
"""


@pytest.mark.slow
async def test_a_child_that_loops_ends_with_its_node():
    node = await asyncio.create_subprocess_exec(
        sys.executable, "-c", NODE, stdout=subprocess.PIPE, cwd=Path(__file__).parents[5]
    )
    try:
        pid = int(await node.stdout.readline())
        assert is_running(pid)
    finally:
        node.kill()
        await node.wait()
    await until(lambda: not is_running(pid))


@pytest.mark.slow
@pytest.mark.parametrize(
    "bounds", ["0, 2147483647", "'-2', '2147483647'", "2^32, 2^32 + 2^31 - 1", "1, 9000"]
)
async def test_unpack_refuses_a_range_whose_length_overflows(leader_with, bounds):
    reply = await leader_with().eval(f"local all = {{unpack({{1}}, {bounds})}}")
    assert reply.startswith(b"-ERR user_script:1: too many results to unpack")


@pytest.mark.slow
@pytest.mark.parametrize("opening", [b"[[", b'\\"', b"\\'"])
async def test_a_source_with_many_open_strings_is_refused_at_once(leader_with, opening):
    reply = await leader_with(script_ms_max=20_000).eval(opening * 500_000)
    assert reply.startswith(b"-ERR Error compiling script")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("ending", "is_batched"),
    [
        ("return redis.call('GET', 'n')", True),
        ("redis.call('LPOP', 'n')\n redis.call('INCR', 'n')\n return 1", True),
        ("redis.call('LPOP', 'n')\n return redis.call('INCR', 'n')", True),
        ("redis.call('NOPE')\n error('later')", True),
        ("redis.call('LPOP', 'n')\n while true do redis.call('INCR', 'n') end", True),
        ("redis.call('INCR', {})\n redis.call('INCR', 'n')", True),
        ("redis.call('PING').x = 1 return {(1); redis.call('GET', 'n'); 'do redis.call() end'}", True),
        ("local n = -- then\n redis.call('INCR', 'n') return n", True),
        ("local redis = {call = error} do redis.call('own') end", True),
        ("return {pcall(function() redis.call('LPOP', 'n') end)}", False),
    ],
)
async def test_calls_with_ignored_results_share_round_trips_and_change_nothing(
    leader_with, ending, is_batched
):
    leader, outcomes = leader_with(), []
    for comment in ("-- pcall", ""):
        source = f"redis.call('DEL', 'n') for _ = 1, 900 do redis.call('INCR', 'n') end {comment}\n{ending}"
        with patch.object(leader.scripts, "ask", wraps=leader.scripts.ask) as ask:
            reply = re.sub(rb"\w{40}", b"", await leader.eval(source))
        outcomes.append((reply, await leader.eval("return redis.call('GET', 'n')")))
        assert (ask.call_count < 600) == (is_batched and not comment)
    assert outcomes[0] == outcomes[1]


@pytest.mark.slow
async def test_a_result_of_many_long_strings_takes_little_of_luas_memory(leader_with):
    leader = leader_with(script_bytes_max=8 << 20)
    source = "local all, long = {}, string.rep('x', 2^20) for n = 1, %d do all[n] = {long, n} end return all"
    items = (b"*2\r\n$1048576\r\n%b\r\n:%d\r\n" % (b"x" * 2**20, n) for n in range(1, 8))
    assert await leader.eval(source % 7) == b"*7\r\n" + b"".join(items)
    assert b"redis.command_bytes_max" in await leader.eval(source % 9999)
