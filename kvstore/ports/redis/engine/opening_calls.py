"""Finds the calls of `redis.call` that a Lua script is certain to make first.

The source is read from its start, statement by statement, up to the first text that is not of these forms:

    local key = KEYS[1]
    local limit = tonumber(ARGV[1])
    redis.call('SET', key, 0)
    local count = redis.call('INCRBY', key, ARGV[2])
    if redis.call('GET', key)
    return redis.call('GET', key)

None of them can branch, loop or change a global, and only a call can fail. Lua evaluates from left to right,
so a call runs whatever follows it. An operator or a `then` begins none of the forms, and so ends the reading.
"""

import re
from collections.abc import Iterator
from typing import Final, NamedTuple

from kvstore.ports.redis.engine.lua_messages import Run

_READ_BYTES_MAX: Final = 4096
"""Only this much of a source is read, because that is done on the event loop."""
_GLOBALS: Final = (b"redis", b"KEYS", b"ARGV", b"tonumber")
"""The recognized statements rely on these global names. Parsing stops at a local variable that hides one of
them."""

_OPERAND: Final = re.compile(
    rb"""'[^'\\]*+' | "[^"\\]*+" | (?:KEYS|ARGV)\[[1-9]\d{0,3}\] | (?:0|-?[1-9]\d{0,13})\b | [A-Za-z_]\w*+""",
    re.VERBOSE,
)
"""Matches a string without escapes, a key or argument, an integer that Lua prints as written, or a name."""
_STATEMENT: Final = re.compile(
    rb"""
    (?: [\s;] | --\[\[.*?\]\] | (?:--|\A\#!) (?!\[=*\[) [^\r\n]* )*+
    (?: (?: local\s+(?P<name>\w+)\s*= | if\b | return\b ) \s*+ (?P<around> (?:not\b|tonumber\(|[(\s])*+ ) )?
    (?: redis\.p?call\( (?P<words> \s*(?:OPERAND) (?:\s*,\s*(?:OPERAND))*+ ) \s*\)
      | (?P<value>OPERAND) (?P<closing>\)?) )
    """.replace(b"OPERAND", _OPERAND.pattern),
    re.DOTALL | re.VERBOSE,
)
"""Matches space and comments, then the beginning of a statement if any, and then a call or an operand."""


class _Parameter(NamedTuple):
    """An element of `KEYS` or `ARGV`. Its position counts from 0."""

    is_key: bool
    position: int


type _Operand = bytes | _Parameter
type OpeningCalls = list[list[_Operand]]


def find(source: bytes) -> OpeningCalls:
    """Returns calls that the script makes first, in order, unless one fails. The source must be valid Lua."""
    calls: OpeningCalls = []
    variables: dict[bytes, _Operand | None] = {}
    at = 0
    while (statement := _STATEMENT.match(source, at, _READ_BYTES_MAX)) and statement["name"] not in _GLOBALS:
        name, value, at = statement["name"], None, statement.end()
        if statement["words"]:
            operands = [_operand(text, variables) for text in _OPERAND.findall(statement["words"])]
            if None in operands:
                break
            calls.append([each for each in operands if each is not None])
        elif not name or (operand := _operand(statement["value"], variables)) is None:
            break
        elif not (conversion := statement["around"] + statement["closing"]):
            value = operand
        elif conversion != b"tonumber()":
            break
        if name:
            variables[name] = value
    return calls


def commands_of(calls: OpeningCalls, run: Run) -> Iterator[list[bytes]]:
    """Yields the calls as commands, with the keys and arguments of `run` filled in. Stops before a call that
    uses a missing key or argument, because that call fails in Lua."""
    given = run.arguments, run.keys
    for call in calls:
        try:
            words = [each if isinstance(each, bytes) else given[each.is_key][each.position] for each in call]
        except IndexError:
            return
        yield words


def _operand(text: bytes, variables: dict[bytes, _Operand | None]) -> _Operand | None:
    """Parses an operand into a constant, or a reference to `KEYS` or `ARGV`. Returns None if its value is
    known only when the script runs."""
    if text[0] in b"'\"":
        return text[1:-1]
    if text.endswith(b"]"):
        return _Parameter(text.startswith(b"KEYS"), int(text[5:-1]) - 1)
    return text if text.lstrip(b"-").isdigit() else variables.get(text)
