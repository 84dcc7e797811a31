"""What a script can reach, and what stays of it. The comparison with Redis has the rest."""

import pytest
from lupa.lua51 import LuaRuntime

from kvstore.ports.redis.engine import stored_scripts
from kvstore.ports.redis.engine.execution import run_command, run_multi
from tests.support.replayed_lua import Replayed, run
from tests.support.shares import few, few_rows
from tests.unit.ports.redis.engine.memory import MemoryRedis, as_words


class Scripted(MemoryRedis):
    """Gives encoded replies."""

    def __init__(self, **limits):
        super().__init__(**limits)
        self.interpreter = Replayed(bytes_max=32 << 20)

    def __call__(self, *words):
        return run(run_command(self.database, as_words(words)), self.interpreter)

    def eval(self, source):
        return self("EVAL", source, 0)


@pytest.fixture
def redis():
    return Scripted()


@pytest.mark.parametrize(
    "name",
    [
        "os",
        "io",
        "debug",
        "python",
        "require",
        "package",
        "module",
        "dofile",
        "loadfile",
        "print",
        "newproxy",
    ],
)
def test_what_leads_outside_does_not_exist(redis, name):
    for source in (f"return {name}", f"return loadstring('return {name}')()"):
        assert b"nonexistent global variable '%b'" % name.encode() in redis.eval(source)


@pytest.mark.parametrize("name", ["getfenv", "setfenv", "redis.acl_check_cmd()"])
def test_what_is_not_built_is_refused_by_name(redis, name):
    reply = redis.eval(f"return {name}")
    assert name.encode() in reply
    assert b"is not available" in reply


def test_bytecode_is_never_loaded(redis):
    bytecode = LuaRuntime(encoding=None).execute("return string.dump(function() end)")
    assert b"bytecode cannot be loaded" in redis.eval(bytecode)
    for load in ("loadstring(ARGV[1])", "load(function() return table.remove(ARGV) end)"):
        assert b"bytecode cannot be loaded" in redis("EVAL", f"return select(2, {load})", 0, bytecode)
    assert redis.eval("return type(string.dump) .. type(('').dump)") == b"$6\r\nnilnil\r\n"


@pytest.mark.parametrize(
    "change",
    [
        "leak = 1",
        "string.len = nil",
        "redis.call = nil",
        "cjson.null = 1",
        "cmsgpack.pack = nil",
        "struct.pack = nil",
        "rawset(_G, 'leak', 1)",
        "rawset(string, 'len', 1)",
        "setmetatable(_G, nil)",
        "getmetatable('').__index = {}",
        "getmetatable('').__index.len = nil",
        "loadstring('leak = 1')()",
        "coroutine.wrap(function() leak = 1 end)()",
    ],
)
def test_shared_tables_are_read_only(redis, change):
    assert b"Attempt to modify a readonly table" in redis.eval(change)


@pytest.mark.parametrize("ending", ["return 1", "error('x')"])
def test_a_script_leaves_nothing_for_the_next(redis, ending):
    look = "return {#_G, #string, #redis, #getmetatable(''), #KEYS, redis.call('GET', 'a') == false}"
    before = redis.eval(look)
    redis.eval(
        "for _, shared in ipairs({_G, string, redis, getmetatable(''), KEYS}) do table.insert(shared, 1) end "
        f"redis.setresp(3) {ending}"
    )
    assert redis.eval(look) == before == b"*6\r\n" + b":0\r\n" * 5 + b":1\r\n"
    assert b"takes only" in redis.eval("collectgarbage('stop')")


@pytest.mark.parametrize("ending", ["return 1", "error('x')"])
def test_a_setting_of_cjson_lasts_until_the_end_of_its_script(redis, ending):
    change, third = "cjson.encode_number_precision(2)", "return cjson.encode(1 / 3)"
    assert redis.eval(f"{change} {third}") == b"$4\r\n0.33\r\n"
    redis.eval(f"{change} {ending}")
    assert redis.eval(third) == b"$16\r\n0.33333333333333\r\n"


@pytest.mark.parametrize(
    "call",
    [
        "cmsgpack.pack, {big, big, big, big, big, big, big, big}",
        "struct.pack, 'c0c0c0c0c0c0c0c0', big, big, big, big, big, big, big, big",
    ],
)
def test_the_libraries_count_against_the_memory_limit(redis, call):
    reply = redis.eval(f"local big = string.rep('x', 2^22) pcall({call}) return 1")
    assert b"redis.script_bytes_max" in reply


def test_a_length_in_a_message_reserves_no_memory(redis):
    for code in (0xDB, 0xDD, 0xDF):
        reply = redis("EVAL", "return cmsgpack.unpack(ARGV[1])", 0, bytes([code]) + b"\xff" * 4)
        assert b"Missing bytes in input" in reply


def test_a_seed_of_one_script_does_not_fix_the_numbers_of_the_next(redis):
    def after_a_seed():
        redis.eval("math.randomseed(1)")
        return redis.eval("return math.random(1e9)")

    assert after_a_seed() != after_a_seed()


@pytest.mark.slow
def test_garbage_of_earlier_scripts_does_not_count(redis):
    for number in range(8):
        assert redis.eval(f"return #string.rep('{number}', 6 * 2^20)") == b":6291456\r\n"


def test_text_that_looks_like_a_tail_call_is_left_alone(redis):
    text = "return redis.call('x')"
    for literal in (f'"{text}"', f"[==[{text}]==]", f'--[[ " ]] "{text}"', f'-- "\n"{text}"'):
        assert redis.eval(f"return {literal}") == b"$22\r\n%b\r\n" % text.encode()


def test_a_table_that_contains_itself_ends_in_an_error_item(redis):
    assert redis.eval("local t = {} t[1] = t return t").endswith(b"*1\r\n-ERR reached lua stack limit\r\n")


def test_an_error_without_text_is_a_reply(redis):
    assert redis.eval("error({})").startswith(b"-ERR unknown error script: ")


def test_an_ordinary_error_keeps_earlier_writes(redis):
    assert redis.eval("redis.call('SET', 'a', 1) error('x')").startswith(b"-ERR user_script:1: x")
    assert redis("GET", "a") == b"$1\r\n1\r\n"


@pytest.mark.parametrize(
    ("excess", "setting"),
    few_rows(
        [
            ("for i = 1, 20 do redis.pcall('SET', i, string.rep('x', 1000)) end", b"write_bytes_max"),
            ("pcall(redis.call, 'SET', 'b', string.rep('x', 2^23))", b"write_bytes_max"),
            ("return string.rep('x', 20000)", b"reply_bytes_max"),
            ("return string.rep('x', 2^23)", b"reply_bytes_max"),
        ],
        4,
    ),
)
def test_a_script_beyond_a_limit_of_bytes_writes_nothing(excess, setting):
    redis = Scripted(write_bytes_max=10_000, reply_bytes_max=10_000)
    redis.interpreter = Replayed(bytes_max=256 << 20)
    assert setting in redis.eval(f"redis.call('SET', 'a', 1) {excess}")
    assert redis.records.rows == {}


def test_a_script_has_no_admin_commands(redis):
    assert b"not allowed from script" in redis.eval("redis.call('SCRIPT', 'FLUSH')")
    redis("SET", "a", 1)
    assert redis.eval("redis.call('FLUSHALL')").startswith(b"-ERR")
    assert redis("EXISTS", "a") == b":1\r\n"


def test_the_newest_scripts_are_kept_until_a_flush(redis, monkeypatch):
    monkeypatch.setattr(stored_scripts, "SCRIPTS_MAX", 3)
    sources = [b"return %d" % number for number in range(5)] + [b"does not compile"]
    shas = [stored_scripts.sha_of(source) for source in sources]
    for source in sources:
        redis("SCRIPT", "LOAD", source)
        redis.eval(source)
    redis("FLUSHDB")
    assert redis("SCRIPT", "EXISTS", *shas) == b"*6\r\n:0\r\n:0\r\n:1\r\n:1\r\n:1\r\n:0\r\n"
    assert redis("EVALSHA", shas[2].upper(), 0) == b":2\r\n"
    assert redis("SCRIPT", "FLUSH") == b"+OK\r\n"
    assert redis("EVALSHA", shas[2], 0).startswith(b"-NOSCRIPT")
    assert list(redis.records.rows) == [b"y"]


def test_other_databases_keep_no_scripts(redis):
    redis.database.keeps_scripts = False
    commands = [as_words(["EVAL", "return 1", 0]), as_words(["SCRIPT", "FLUSH"])]
    reply = run(run_multi(redis.database, commands), redis.interpreter)
    assert reply.startswith(b"*2\r\n:1\r\n-ERR SCRIPT FLUSH inside MULTI works only in database 0")
    assert redis.records.rows == {}


def test_unpack_takes_what_lua_takes(redis):
    for arguments in ("{7, 8}", "{6, 7, 8}, 2", "{7, 8, 9}, nil, '2'", "{[-1] = 7, [0] = 8}, -1, 0"):
        assert redis.eval(f"return {{unpack({arguments})}}") == b"*2\r\n:7\r\n:8\r\n"
    assert redis.eval("return #{unpack({}, 3, 1)}") == b":0\r\n"
    assert b"user_script:1: bad argument #1 to 'unpack' (table expected" in redis.eval("unpack(nil)")


def test_a_script_has_the_limit_on_channels(redis):
    reply = redis.eval("return redis.call('PUBLISH', string.rep('c', 1025), 'm')")
    assert reply.startswith(b"-ERR the channel has 1025 bytes, key_bytes_max is 1024")


@pytest.mark.parametrize(
    "call",
    few(
        [
            "'SADD', 's', string.rep('m', 17000)",
            "'HSET', 'h', string.rep('f', 17000), 1",
            "'SET', string.rep('k', 5000), 1",
            "'PUBLISH', string.rep('c', 5000), 1",
            "'KEYS', string.rep('?', 2000)",
            "'SET', 'k', 1, unpack(cjson.decode('[' .. string.rep('\"nx\",', 200) .. '\"nx\"]'))",
            "'SETRANGE', 'k', 9000000, 'x'",
            "'SRANDMEMBER', 'full', -9000000",
        ],
        3,
    ),
)
@pytest.mark.parametrize("how", ["call", "pcall"])
def test_a_script_that_passes_any_limit_is_undone(redis, how, call):
    redis("RPUSH", "jobs", "job"), redis("SADD", "full", "m")
    reply = redis.eval(f"redis.call('LPOP', 'jobs') redis.{how}({call})")
    assert (reply[:4], b"nothing was written" in reply, redis("LLEN", "jobs")) == (b"-ERR", True, b":1\r\n")


@pytest.mark.slow
def test_the_memory_limit_is_not_caught_around_a_coroutine(redis):
    reply = redis.eval("pcall(coroutine.wrap(function() return string.rep('x', 2^26) end)) return 1")
    assert b"redis.script_bytes_max" in reply
