"""Random Lua: conversions, errors and libraries. `runs.py` sends the other commands from scripts."""

from kvstore.ports.redis.engine.stored_scripts import sha_of
from tests.integration.redis_comparison.draws import generates
from tests.integration.redis_comparison.libraries import library_call

_KNOWN = [
    b"return {KEYS, ARGV}",
    b"return redis.call('INCR', KEYS[1])",
    b"#!lua flags=no-writes\nreturn redis.call('EXISTS', KEYS[1])",
    b"#!lua\nreturn #ARGV",
    b"return (",
]
_NUMBERS = [0, 1, -1, 3.99, -3.99, 0.1, 255, 1e15, 1e17, 1e30, "2^31", "2^53", "-2^63", "1/0", "-1/0"]
_STRINGS = ["''", "'a'", "'-a b'", r"'a\r\nb\n'", r"'a\0b'", r"'\255\34\\/\127'", "'12'", "'WRONGTYPE x'"]
_WORDS = [0, 1, -1, 4, 31, 33, 2.5, 3.5, -8, 2**31, 2**32 + 5, 0x12345678, 0xFEDCBA98, "'7'"]
_BIT = ["tobit", "bnot", "band", "bor", "bxor", "lshift", "rshift", "arshift", "rol", "ror", "bswap", "tohex"]
_JSON = [
    *'{}[],:"-',
    *('"a"', '""', r'"\n\/"', r'"\u00e9\u20ac\u0041"', r'"\ud83d\ude00"', r'"\ud83d"', r'"\x"'),
    *("1", "-2.5e3", "0x1f", "1e", "+1", ".5", "true", "false", "null", "nul"),
    *("[1, 2]", '{"a": [null]}', '{"a": 1, "b": {}}'),
]
_SHEBANGS = ["#!lua", "#!js", "#!lua x=y", "#!lua flags=", "#!lua flags=x", "#!lua flags=no-writes,allow-oom"]
_MISTAKES = [
    "return nothing",
    "global = 1",
    "redis.call = nil",
    "rawset(_G, 'a', 1)",
    "local x = nil + 1",
    "return ('a'):nothing()",
    "if then",
    "return redis.call()",
    "return redis.pcall({})",
    "return redis.call('nothing')",
    "return redis.call('get')",
    "return redis.call('multi')",
    "return redis.call('eval', 'return 1', 0)",
    "return redis.call('blpop', 'list:0', 0)",
    "return redis.call('xread', 'block', 0, 'streams', 'stream:0', '$')",
    "redis.setresp(4)",
    "redis.sha1hex()",
    "redis.log(9, 'x')",
    "math.random(0)",
    "return bit.band()",
    "return cjson.encode({[30] = 1})",
    "return cjson.encode(type)",
    "return cmsgpack.unpack('\\193')",
    "return struct.size()",
    "error('host 7 has not enough memory')",
    "error('not enough memory', 0)",
    "return {pcall(error, 'it has not enough memory')}",
    "coroutine.wrap(function() error('inner') end)()",
    "return {coroutine.wrap(function(a) coroutine.yield(a, 2) end)(1)}",
    "local bit = {g = function() return 1, 2 end} local function f() return bit.g((')')) end return {f()}",
    "return bit.bor(1, bit.bor(2, 4)) + 1, 2",
]


@generates("eval", "eval_ro", weight=8, may_spoil=False)
def evaluate(draw, name):
    return [_source(draw), *_keys_and_arguments(draw)]


@generates("evalsha", "evalsha_ro", weight=2)
def evaluate_by_sha(draw, name):
    return [_sha(draw), *_keys_and_arguments(draw)]


@generates("script|load")
def load(draw, name):
    return [_source(draw) if draw.chance(0.3) else draw.choice(_KNOWN)]


@generates("script|exists")
def exists(draw, name):
    return draw.some(lambda: _sha(draw))


@generates("script|flush", "function|flush", weight=0.2, may_spoil=False)
def flush(draw, name):
    return draw.maybe(draw.one("sync", "ASYNC"))


def _sha(draw):
    sha = sha_of(draw.choice(_KNOWN))
    return draw.one(sha, sha, sha.upper())


def _keys_and_arguments(draw):
    return [draw.one(1, 1, 1, 1, 1, 1, 0, 2, 3, -1, "x"), draw.key("string"), draw.value()]


def _source(draw):
    if draw.chance(0.1):
        return draw.choice(_KNOWN)
    lines = [
        *draw.maybe(draw.choice(_SHEBANGS), probability=0.1),
        *draw.maybe("redis.setresp(3)"),
        *draw.maybe("redis.replicate_commands()", probability=0.1),
        *draw.maybe(f"redis.call('SET', KEYS[1], {draw.choice(_NUMBERS + _STRINGS)})", probability=0.2),
        library_call(draw) if draw.chance(0.3) else _ending(draw),
    ]
    return "\n".join(lines)


def _ending(draw):
    text, value, json = (
        draw.choice(_STRINGS),
        _value(draw),
        "".join(draw.choices(_JSON, k=draw.one(1, 1, 2, 4))),
    )
    words = ", ".join(map(str, draw.choices(_WORDS, k=draw.one(1, 2, 2, 3))))
    problem = draw.one(text, f"{text}, 0", f"{{err = {draw.choice(_STRINGS[1:3])}}}")
    return draw.one(
        f"return {value}",
        f"return {value}",
        f"return redis.{draw.one('error_reply', 'status_reply', 'sha1hex')}({draw.one(text, text, 5, '{}')})",
        f"error({problem})",
        f"return {{pcall(error, {problem})}}",
        f"return {{pcall(redis.call, {draw.one('INCR', 'GET', 'LLEN')!r}, KEYS[1])}}",
        f"return cjson.encode({value})",
        f"return cjson.encode(cjson.decode([=[{draw.one(json, f'[{json}]')}]=]))",
        f"return bit.{draw.choice(_BIT)}({words})",
        f"math.randomseed({draw.randint(-9, 2**31 - 1)}) return {{math.random(1e9), math.random(-5, 5)}}",
        draw.choice(_MISTAKES),
    )


def _value(draw, depth=0):
    number, text = str(draw.choice(_NUMBERS)), draw.choice(_STRINGS)
    if depth == 3 or draw.chance(0.4):
        return draw.one(number, text, "true", "false", "nil", "cjson.null", "{}")
    members = draw.some(lambda: _value(draw, depth + 1))
    return draw.one(
        *[f"{{{', '.join(members)}}}"] * 3,
        f"{{{draw.one('ok', 'err', 'double', 'big_number')} = {draw.one(number, text)}}}",
        f"{{{draw.one('map', 'set', 'other')} = {{[{text}] = {members[0]}}}}}",
        f"{{verbatim_string = {{format = 'txt', string = {text}}}}}",
    )
