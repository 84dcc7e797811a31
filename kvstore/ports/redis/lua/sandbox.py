"""A Lua interpreter whose only way out is `redis.call`. It limits a script's memory, but not its time."""

import re
from hashlib import sha1
from importlib.resources import files
from io import BytesIO
from itertools import pairwise
from typing import Any, Final, NoReturn, Protocol

from lupa.lua51 import LuaMemoryError, LuaRuntime

from kvstore.ports.redis.engine.lua_messages import Compile, Finished, Invalid, RedisCall, Run
from kvstore.ports.redis.lua.frames import RESULT_BYTES_MAX

CALL_BYTES_MAX: Final = 8 << 20
"""A script's command can never be larger than this, whatever the settings."""
_COMPILED_BYTES_MAX: Final = 4 << 20
"""The cache of compiled scripts is cleared when their sources exceed this size."""
_COMPILED_OVERHEAD_BYTES: Final = 1024
_GARBAGE_BYTES_MAX: Final = 1 << 20
_LITTLE_BYTES: Final = 4 << 20
_PROBLEM_BYTES_MAX: Final = 1024
_NOT_CALLED: Final = "internal error: the node ran a command that the script did not call"

_TOKEN: Final = re.compile(
    rb"""(?:--)?\[(=*)\[.*?(?:\]\1\]|\Z) | --[^\r\n]* | "(?:[^"\\]|\\.)*+"? | '(?:[^'\\]|\\.)*+'?
    | [()] | (?P<tail_call>\breturn(?=\s+(?:(?:redis|cjson|cmsgpack|struct|bit)\.\w+|math\.random)\s*\())""",
    re.DOTALL | re.VERBOSE,
)
"""Matches Lua strings, comments, parentheses, and tail calls such as `return redis.call(`. An unclosed string
matches too, or the search would take quadratic time. It would hold the GIL meanwhile, and so block the thread
that ends this process when the node exits."""
_ANY_TOKEN: Final = re.compile(_TOKEN.pattern + rb"| [\w.]+ | \S", _TOKEN.flags)
_BEFORE_STATEMENT: Final = (b"do", b"then", b"else", b"end", b")", b"]")
_CATCHES: Final = re.compile(rb"\b(?:x?pcall|coroutine|load|loadstring|_G)\b")
_MARKED_BYTES_MAX: Final = 64 << 10


class Host(Protocol):
    """Connects the sandbox to the node. Its methods must not raise: a script could catch the exception."""

    def call(self, call: RedisCall) -> bytes:
        """Runs a command that the script called, and returns the encoded reply."""

    def log(self, level: int, text: bytes) -> None: ...

    def kill(self, reason: str) -> NoReturn:
        """Ends the script in a way that it cannot catch. The sandbox is not used again."""


class Sandbox:
    def __init__(self, host: Host, bytes_max: int) -> None:
        self._host = host
        self._bytes_max = bytes_max
        self._compiled: dict[bytes, tuple[Any, bytes]] = {}
        self._compiled_bytes = 0
        self._answered: list[tuple[RedisCall, bytes]] = []
        """The calls that the node has run ahead of the script, with their replies. They are in reverse order,
        so the script's next call is at the end."""
        self._queued: list[tuple[bytes, ...]] = []
        self._live_bytes = 0
        """The running script's memory after the last collection of its garbage."""
        self._lua = lua = LuaRuntime(
            encoding=None,
            register_eval=False,
            register_builtins=False,
            attribute_filter=_refuse_attribute,
            max_memory=0,
        )
        functions = {
            b"call_bytes_max": CALL_BYTES_MAX,
            b"call_too_large": self._call_too_large,
            b"call": self._call,
            b"queue": lambda *words: self._queued.append(words),
            b"flush": self._flush,
            b"log": host.log,
            b"sha1hex": _sha1hex,
            b"out_of_memory": self._out_of_memory,
        }
        outside = lua.table_from(functions)
        protection = self._load("protection", outside)
        resp, random, calls, binary, bit = map(self._load, ("resp", "random", "calls", "binary", "bit"))
        libraries = {
            b"bit": bit,
            b"cjson": self._load("cjson", calls, protection),
            b"cmsgpack": self._load("cmsgpack", calls, binary),
            b"struct": self._load("struct", calls, binary, bit),
        }
        parts = protection, resp, random, lua.table_from(libraries)
        self._compile, self._run = self._load("redis", outside, *parts)
        self._collect = lua.globals()[b"collectgarbage"]
        self._kept_bytes: int = lua.get_memory_used()

    def answer(self, request: Compile | Run) -> Finished | Invalid:
        self._make_room()
        try:
            return self._answer(request)
        except LuaMemoryError:
            self._out_of_memory()

    def _answer(self, request: Compile | Run) -> Finished | Invalid:
        source = request.source
        if source not in self._compiled:
            function, problem = self._compile(_prepared(source))
            if function is None:
                return Invalid(problem[:_PROBLEM_BYTES_MAX])
            self._compiled[source] = function, _sha1hex(source)
            self._compiled_bytes += len(source) + _COMPILED_OVERHEAD_BYTES
        if isinstance(request, Compile):
            return Finished(b"")
        keys, arguments = self._lua.table_from(request.keys), self._lua.table_from(request.arguments)
        self._answered = [*reversed(request.answered)]
        reply = self._run(*self._compiled[source], keys, arguments, request.protocol, request.seed)
        if self._answered:
            self._host.kill(_NOT_CALLED)
        if isinstance(reply, bytes):
            self._check_result(len(reply))
            return Finished(reply)
        whole = BytesIO()
        for index in range(len(reply)):
            whole.write(reply[index + 1])
            self._check_result(whole.tell())
        return Finished(whole.getvalue())

    def _check_result(self, size_bytes: int) -> None:
        if size_bytes > RESULT_BYTES_MAX:
            self._host.kill("the script's result is larger than redis.command_bytes_max")

    def _make_room(self) -> None:
        """Resets the memory limit, so that garbage of earlier scripts does not count against the next."""
        lua = self._lua
        lua.set_max_memory(0)
        self._live_bytes = 0
        if self._compiled_bytes > _COMPILED_BYTES_MAX:
            self._compiled.clear()
            self._compiled_bytes = 0
        if lua.get_memory_used() > self._kept_bytes + _GARBAGE_BYTES_MAX:
            self._collect()
            self._kept_bytes = lua.get_memory_used()
        lua.set_max_memory(lua.get_memory_used() + self._bytes_max)

    def _call(self, protocol: int, *words: bytes) -> bytes:
        if self._answered:
            expected, reply = self._answered.pop()
            if RedisCall(protocol, list(words)) != expected:
                self._host.kill(_NOT_CALLED)
        else:
            reply = self._host.call(RedisCall(protocol, list(words), (), self._held_bytes()))
        return self._checked(reply)

    def _flush(self) -> bytes:
        queued, self._queued = self._queued, []
        return self._checked(self._host.call(RedisCall(2, (), queued, self._held_bytes())))

    def _held_bytes(self) -> int:
        """Lua's own collector lags far behind large strings, so this collects whenever the memory has
        doubled. It does not near the limit, because collecting may allocate."""
        byte_count: int = self._lua.get_memory_used() - self._kept_bytes
        if byte_count <= _LITTLE_BYTES:
            return 0
        if 2 * self._live_bytes < byte_count < self._bytes_max // 2:
            self._collect()
            byte_count = self._live_bytes = max(0, self._lua.get_memory_used() - self._kept_bytes)
        return byte_count

    def _checked(self, reply: bytes) -> bytes:
        if self._lua.get_memory_used() + 2 * len(reply) > self._lua.get_max_memory():
            self._out_of_memory()
        return reply

    def _call_too_large(self, size_bytes: int) -> NoReturn:
        self._host.kill(f"the script sent a command of {size_bytes} bytes, more than redis.write_bytes_max")

    def _out_of_memory(self) -> NoReturn:
        self._host.kill(f"the script needs more memory than redis.script_bytes_max, {self._bytes_max} bytes")

    def _load(self, name: str, *arguments: object) -> Any:
        source = files(__package__).joinpath(f"{name}.lua").read_bytes()
        return self._lua.globals()[b"loadstring"](source, b"=" + name.encode())(*arguments)


def _prepared(source: bytes) -> bytes:
    """Comments out the shebang, and rewrites `return redis.call(...)` so that it is not a tail call.

    Our libraries are Lua functions, and a tail call would lose the line number that their errors report."""
    if source.startswith(b"#!"):
        source = b"--" + source
    depth, call_depths = 0, []

    def rewritten(token: re.Match[bytes]) -> bytes:
        nonlocal depth
        if token["tail_call"]:
            call_depths.append(depth)
            return b"return __results("
        depth += (token[0] == b"(") - (token[0] == b")")
        if token[0] == b")" and call_depths[-1:] == [depth]:
            call_depths.pop()
            return b"))"
        return token[0]

    return _TOKEN.sub(rewritten, _with_unread_calls(source))


def _with_unread_calls(source: bytes) -> bytes:
    """Marks each `redis.call(...)` that is surely a whole statement. Its error may then come late, so a
    script that could catch errors is left as it is."""
    if len(source) > _MARKED_BYTES_MAX or _CATCHES.search(source):
        return source
    tokens = [each for each in _ANY_TOKEN.finditer(source) if not each[0].startswith(b"--")]
    texts = [*(each[0] for each in tokens), b";"]
    opened, starts = [], []
    for at, text in enumerate(texts):
        if text == b"(":
            opened.append(at)
        elif text == b")" and opened and texts[name_at := opened.pop() - 1] == b"redis.call":
            is_last = texts[at + 1] == b";" or texts[at + 1][:1].isalpha()
            if is_last and texts[name_at - 1] in _BEFORE_STATEMENT:
                starts.append(tokens[name_at].start())
    first, *others = (source[start:end] for start, end in pairwise([0, *sorted(starts), len(source)]))
    return first + b"".join(each.replace(b"redis.call", b"__unread(redis.call)", 1) for each in others)


def _sha1hex(text: bytes) -> bytes:
    return sha1(text, usedforsecurity=False).hexdigest().encode()


def _refuse_attribute(target: object, name: object, is_setting: bool) -> NoReturn:
    raise AttributeError("scripts have no access to Python")
