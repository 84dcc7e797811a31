"""Random calls of the libraries `cmsgpack` and `struct`, and of cjson's settings."""

import msgspec

_EDGES = [
    f"{sign}(2^{bits}{step})"
    for bits in (5, 7, 8, 15, 16, 24, 31, 32, 53, 63, 64, 128)
    for sign in ("", "-")
    for step in ("", " - 1", " + 1")
]
_FRACTIONS = [
    *("0.5", "-2.75", "0.1", "1/3", "123456.789", "1 + 2^-24", "1 + 3 * 2^-24", "2 - 2^-25", "1e300"),
    *("2^-126", "2^-149", "2^-150", "3 * 2^-150", "2^-1022", "2^-1074", "2^128 - 2^103", "2^128 - 2^104"),
    *("0", "1/0", "-1/0", "0/0", "-(0/0)", "-1/(1/0)"),
]
_LENGTHS = [0, 1, 15, 16, 31, 32, 255, 256]
_ODD = ["nil", "true", "false", "{}", "cjson.null", "type", "'7'", "' 0x10 '", "'text'", r"'a\0b'"]
_OPTIONS = [*"bBhHlLTiIfdxcs <>!", "i1", "I2", "i3", "I5", "i7", "i8", "I16", "i0", "c0", "c3", "!2", "!4"]
_OPTIONS += ["i9", "i13", "i16"]
_WRONG_OPTIONS = ["z", "=", "3", "!3", "!0", "i33", "c99999999999", r"\0"]
_SETTINGS = {
    "encode_max_depth": [1, 2, 2.5, "'3'", 0],
    "decode_max_depth": [1, 2, 2**31 - 1, 2**31],
    "encode_number_precision": [1, 3, 14, 15],
    "encode_keep_buffer": ["true", "false", "'off'"],
    "encode_invalid_numbers": ["true", "false", "'on'", "'null'"],
    "decode_invalid_numbers": ["false", "false", "'on'", "'null'"],
    "encode_sparse_array": ["true", "'on', 1, 2", "false, 1, 0", "nil, 0", "nil, nil, 40", "true, -1", "1"],
}
_JSON = ["[[1]]", '{"a":{"b":[]}}', "[0x1f]", "-inf", "nan", "+1", "01", "-0.5", "-x", "Infinity", "1.23456"]
_SHOWN = """local function shown(...)
  local values = {...}
  for index = 1, select('#', ...) do
    local value = values[index]
    if type(value) == 'number' then value = {double = value} end
    values[index] = {type(values[index]), type(values[index]) == 'table' and cmsgpack.pack(value) or value}
  end
  return values
end
local function filled(count, is_map)
  local members = {}
  for index = 1, count do members[is_map and 'k' .. index or index] = index end
  return members
end
local function nested(depth, key)
  local value = 1
  for _ = 1, depth do value = {[key] = value} end
  return value
end
"""
"""`shown` keeps what a reply would lose: nil, fractions, and keys."""

LARGE = [
    _SHOWN + f"return {call}"
    for call in [
        *(
            f"redis.sha1hex(cmsgpack.pack({value}))"
            for count in (65535, 65536)
            for value in (f"string.rep('x', {count})", f"filled({count})", f"filled({count}, true)")
        ),
        "{struct.unpack('dc0', struct.pack('d', 2^64))}",
        *(f"#cmsgpack.pack(unpack(filled({count})))" for count in (4000, 4001)),
        *(f"select('#', cmsgpack.unpack(string.rep('a', {count})))" for count in (7999, 8000)),
        *(f"#{{struct.unpack(string.rep('b', {count}), string.rep('a', 9000))}}" for count in (7997, 7998)),
        *(
            rf"#cmsgpack.unpack(string.rep('{level}', {depth}) .. '\1')"
            for level in (r"\145", r"\129\1")
            for depth in (3999, 4000)
        ),
        *(
            f"(function(json) json.{call} end)(cjson.new())"
            for call in (
                "encode_max_depth(1e6) json.encode(nested(9000, 1))",
                "encode_max_depth(1e6) json.encode(nested(9000, 'a'))",
                "decode_max_depth(1e6) json.decode(string.rep('[', 9000))",
                """decode_max_depth(1e6) json.decode(string.rep('{"a":', 9000))""",
            )
        ),
    ]
]
"""Scripts at the limits of lengths, nesting and results, which are too slow to be drawn."""


def library_call(draw):
    """The last lines of a script."""
    before, function, arguments = draw.choice([_pack, _unpack, _struct, _struct, _json])(draw)
    if draw.chance(0.1):
        arguments[draw.randint(0, len(arguments)) :] = draw.maybe(draw.choice(_ODD))
    listed = ", ".join(map(str, arguments))
    call = draw.one(*[f"{function}({listed})"] * 3, f"pcall({function}, {listed or 'nil'})")
    return f"{_SHOWN}{before}\nreturn shown({call})"


def _pack(draw):
    return "", "cmsgpack.pack", draw.some(lambda: _value(draw))


def _unpack(draw):
    data = bytearray(b"".join(draw.some(lambda: _message(draw))))
    if draw.chance(0.2):
        data[draw.randrange(len(data)) :] = draw.randbytes(draw.randint(0, 3))
    text = draw.one(_literal(data), f"cmsgpack.pack({_value(draw)}, {_value(draw)})")
    name, count = draw.one(("unpack", 0), ("unpack", 0), ("unpack_one", 1), ("unpack_limit", 2))
    return "", f"cmsgpack.{name}", [text, *draw.choices([0, 0, 0, 1, 1, 2, 2.5, 9, -1, 500], k=count)]


def _message(draw):
    """Also in forms that Redis never writes."""
    code, size = draw.one((0xCA, 4), (0xCB, 8), *zip(range(0xCC, 0xD4), [1, 2, 4, 8] * 2, strict=True))
    number = bytes([code]) + _random_bytes(draw, size)
    other = msgspec.msgpack.encode(
        draw.one([1, None, 3], {"a": [], "b": None}, {None: 1}, b"bin", {1.5: True})
    )
    header = draw.one(b"\xdc\0\1", b"\xdd\0\0\0\1", b"\xde\0\1\xa0", b"\xdf\0\0\0\1\1", b"\xdb\0\0\0\1")
    return draw.one(number, number, other, header + number, b"\x81\xca\x7f\xc0\0\0\1")


def _random_bytes(draw, count):
    """They form no NaN, whose payload only Redis keeps."""
    return bytes(
        draw.one(0, 1, 2, 0x80, 0xFE, draw.randrange(0x7F), draw.randrange(0x80, 0xFF)) for _ in range(count)
    )


def _struct(draw):
    options = draw.choices(_OPTIONS, k=draw.randint(0, 6)) + draw.maybe(
        draw.choice(_WRONG_OPTIONS), probability=0.1
    )
    layout = f"'{''.join(options)}'"
    values = [
        draw.one("'abc'", "''", r"'ab\0cd'", 1234) if option[0] in "cs" else _number(draw)
        for option in options
        if option[0] not in "x <>!"
    ]
    data, start = _literal(_random_bytes(draw, draw.one(3, 40, 40))), draw.one(1, 2, 3.5, 41, 42, 0)
    return draw.one(
        ("", "struct.pack", [layout, *values]),
        ("", "struct.pack", [layout, *values]),
        ("", "struct.unpack", [layout, data, *draw.maybe(start)]),
        ("", "struct.unpack", [layout, f"struct.pack({', '.join(map(str, [layout, *values]))})"]),
        ("", "struct.size", [layout]),
    )


def _json(draw):
    """Changes only a new instance, since Redis would keep the settings of the shared one."""
    name = draw.choice(list(_SETTINGS))
    given = draw.choice(_SETTINGS[name])
    changed = f"local json = cjson.new() json.{name}({given})"
    value = draw.one(_number(draw), f"{{[{draw.one(3, 11, 30)}] = 1}}", "{{{1}}}", "{[1/3] = 0/0, [2] = 1/0}")
    coding = ("encode", [value]) if name.startswith("encode") else ("decode", [repr(draw.choice(_JSON))])
    return draw.one(
        ("local json = cjson.new()", f"json.{name}", [given, *draw.maybe(1, probability=0.1)]),
        (changed, f"(function() return cjson.{name}() end)", []),
        *[(changed, f"json.{coding[0]}", coding[1])] * 4,
    )


def _number(draw):
    return draw.one(
        draw.choice(_EDGES), draw.choice(_FRACTIONS), draw.randint(-300, 300), draw.uniform(-1e9, 1e9)
    )


def _value(draw, depth=0):
    length = draw.choice(_LENGTHS)
    if depth == 2 or draw.chance(0.6):
        return draw.one(
            *[_number(draw)] * 4,
            draw.choice(_ODD),
            f"string.rep('x', {length})",
            f"filled({length}, {draw.one('true', 'false')})",
            f"nested({draw.randint(14, 17)}, {draw.one(1, 2, 'true')})",
        )
    keys = ["", "", "", "a = ", "b = ", "[0] = ", "[2] = ", "[1.5] = "]
    return "{" + ", ".join(draw.some(lambda: f"{draw.choice(keys)}{_value(draw, depth + 1)}")) + "}"


def _literal(data):
    return "'" + "".join(f"\\{byte}" for byte in data) + "'"
