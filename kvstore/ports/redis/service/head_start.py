"""Saves round trips to the Lua process, by running a script's opening calls before Lua starts the script.

These calls are certain, not guessed, so nothing has to be undone. Lua then runs the whole script unchanged,
and takes their replies from the request.
"""

from __future__ import annotations

from collections.abc import Callable, Generator
from functools import partial
from typing import Final

from msgspec.structs import replace

from kvstore.base.runtime.promises import Promise
from kvstore.ports.redis.engine import opening_calls
from kvstore.ports.redis.engine.lua_messages import Finished, LuaAnswer, LuaRequest, RedisCall, Resume, Run

_AHEAD_BYTES_MAX: Final = 64 << 10
"""A call is left to Lua if its command, with the earlier commands and replies, is larger than this."""
_KNOWN_SCRIPTS_MAX: Final = 256
_KNOWN_BYTES_MAX: Final = 4 << 20
"""All scripts are forgotten when there are more, or when their sources are larger together."""


class HeadStart:
    """Stands before an interpreter's `ask`, and gives the same answers."""

    def __init__(self, ask: Callable[[LuaRequest], Promise[LuaAnswer]]) -> None:
        self._ask = ask
        self._known: dict[bytes, opening_calls.OpeningCalls] = {}
        """The opening calls by source. A script must have run once, which proves that it compiles."""
        self._known_bytes = 0
        self._steps: Generator[RedisCall | Run, bytes, None] | None = None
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


def _steps_of(run: Run, calls: opening_calls.OpeningCalls) -> Generator[RedisCall | Run, bytes, None]:
    """Yields each opening call and receives its reply. At last it yields the request for Lua."""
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
