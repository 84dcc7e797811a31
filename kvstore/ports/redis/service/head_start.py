"""Saves round trips to the Lua process, by running the `redis.call`s at the start of a script (its *opening
calls*) before Lua starts the script.

These calls are certain, not guessed, so nothing has to be undone. Lua then runs the whole script unchanged,
and takes their replies from the request.
"""

from collections.abc import Callable, Generator
from functools import partial
from typing import Final

from msgspec.structs import replace

from kvstore.base.runtime.promises import Promise
from kvstore.ports.redis.engine import opening_calls
from kvstore.ports.redis.engine.lua_messages import Finished, LuaAnswer, LuaRequest, RedisCall, Resume, Run

_AHEAD_BYTES_MAX: Final = 64 << 10
"""A call is not run ahead of the script if its command, together with the earlier commands and replies, is
larger than this."""
_KNOWN_SCRIPTS_MAX: Final = 256
_KNOWN_BYTES_MAX: Final = 4 << 20
"""The cache of scripts' opening calls is cleared when it exceeds its limit on the number of scripts, or this
total size of their sources."""


class HeadStart:
    """Wraps an interpreter's `ask`. It gives the same answers, but produces a script's opening calls itself,
    without asking Lua."""

    def __init__(self, ask: Callable[[LuaRequest], Promise[LuaAnswer]]) -> None:
        self._ask = ask
        self._known: dict[bytes, opening_calls.OpeningCalls] = {}
        """The opening calls of each script, by its source. A script is added only after it has run once,
        which proves that it compiles."""
        self._known_bytes = 0
        self._steps: Generator[RedisCall | Run, bytes] | None = None
        """Not None while a script's opening calls run."""

    def ask(self, request: LuaRequest) -> Promise[LuaAnswer]:
        steps, self._steps = self._steps, None
        if isinstance(request, Resume) and steps is not None:
            step = steps.send(request.reply)
        elif not isinstance(request, Run):
            return self._ask(request)
        elif (calls := self._known.get(request.source)) is not None:
            step = next(steps := _steps_of(request, calls))
        else:
            answer = self._ask(request)
            answer.on_done(partial(self._learn, request.source))
            return answer
        if isinstance(step, Run):
            return self._ask(step)
        self._steps, answer = steps, Promise()
        answer.resolve(step)
        return answer

    def _learn(self, source: bytes, answer: Promise[LuaAnswer]) -> None:
        if isinstance(answer.result(), RedisCall | Finished):
            self._known[source] = opening_calls.find(source)
            self._known_bytes += len(source)
            if len(self._known) > _KNOWN_SCRIPTS_MAX or self._known_bytes > _KNOWN_BYTES_MAX:
                self._known, self._known_bytes = {}, 0


def _steps_of(run: Run, calls: opening_calls.OpeningCalls) -> Generator[RedisCall | Run, bytes]:
    """Yields each opening call and receives its reply. Finally it yields the `Run` request for Lua, which
    includes those replies."""
    answered, byte_count = [], 0
    for words in opening_calls.commands_of(calls, run):
        byte_count += sum(map(len, words))
        if byte_count > _AHEAD_BYTES_MAX:
            break
        call = RedisCall(2, words)  # Every script begins in RESP2.
        reply = yield call
        answered.append((call, reply))
        byte_count += len(reply)
        if _is_error(reply):
            break
    yield replace(run, answered=answered)


def _is_error(reply: bytes) -> bool:
    return reply.startswith(b"-")
