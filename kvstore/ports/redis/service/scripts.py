"""The Lua interpreters of the shards that this node leads, and the time limit of scripts.

Each shard has its own, so a script that loops delays no other shard. An interpreter starts with the first
script, and ends when a script is killed or none has come for a while.
"""

import logging
import math
from collections.abc import Callable
from typing import TYPE_CHECKING, Final, Protocol

from kvstore.base.runtime.promises import Promise, spawn
from kvstore.base.runtime.protocols import Runtime
from kvstore.ports.redis.engine.lua_messages import Killed, LuaAnswer, LuaRequest, RedisCall, Resume
from kvstore.ports.redis.service.head_start import HeadStart
from kvstore.types import ShardId

if TYPE_CHECKING:
    from kvstore.service.backend import Backend

log = logging.getLogger("kvstore.service.redis.scripts")

START_S_MAX: Final = 10.0
IDLE_S_MAX: Final = 300.0
WARN_AGAIN_S: Final = 60.0


class Interpreter(Protocol):
    ready: Promise[None]
    """Resolves when the interpreter has started, or has been killed. Do not call `ask` before that."""
    is_alive: bool
    worked_s: float
    """The processor time that the interpreter had used when it last answered."""

    def ask(self, request: LuaRequest) -> Promise[LuaAnswer]:
        """Sends a request to Lua; only one may be unanswered at a time. A dead process answers `Killed`."""

    def kill(self, reason: str) -> None: ...


class Scripts:
    def __init__(self, backend: Backend, start_interpreter: Callable[[], Interpreter | None]) -> None:
        self._start_interpreter = start_interpreter
        self._backend = backend
        self._runtime = backend.runtime
        self._hosted: dict[ShardId, _Timed] = {}
        self._warned_s = -math.inf

    def ask(self, shard: ShardId, request: LuaRequest) -> Promise[LuaAnswer]:
        """Sends a request to the shard's interpreter, starting one if needed. The promise never fails. A
        script that the caller has abandoned is killed when the next one starts."""
        timed = self._hosted.get(shard)
        if timed is not None and isinstance(request, Resume):
            return timed.ask(request)
        if timed is not None and timed.is_in_script:
            timed.interpreter.kill("the script was abandoned")
        if timed is not None and timed.interpreter.is_alive:
            return timed.ask(request)
        return spawn(self._start_and_ask(shard, request))

    def overrun(self, shard: ShardId) -> str | None:
        """Returns an error text if the shard's script, which waits for a Redis command, is out of time."""
        return self._hosted[shard].overrun()

    def retire(self, shard: ShardId) -> None:
        """Ends the shard's interpreter, which would keep the memory of a large script."""
        if (timed := self._hosted.pop(shard, None)) is not None:
            timed.retire()

    def warn_of_stop(self, shard: ShardId, reason: str) -> None:
        """Logs that a script was stopped, at most once per `WARN_AGAIN_S`: clients tend to retry at once."""
        if self._runtime.now() >= self._warned_s + WARN_AGAIN_S:
            self._warned_s = self._runtime.now()
            log.warning("shard=%d a Lua script was stopped: %s", shard, reason)

    async def _start_and_ask(self, shard: ShardId, request: LuaRequest) -> LuaAnswer:
        interpreter = self._start_interpreter()
        if interpreter is None:
            return Killed(
                f"node {self._backend.view.me} leads this database, and needs lupa for scripts. "
                "In kvstore's source directory there: pip install ."
            )
        config = self._backend.config
        timed = self._hosted[shard] = _Timed(
            self._runtime, interpreter, config.redis.script_ms_max, config.has_script_ms_max
        )
        timer = self._runtime.call_later(
            START_S_MAX, interpreter.kill, f"the Lua process did not start within {START_S_MAX:g} s"
        )
        await interpreter.ready
        timer.cancel()
        return await timed.ask(request)


class _Timed:
    """Wraps an interpreter, and kills it when its script runs too long or when it has been idle for long.

    With `counts_commands`, the limit is on elapsed time, which includes the script's Redis commands, and the
    scripts of a MULTI share it. Otherwise it is on each script's processor time in Lua. Lua reports that time
    only with each answer, so the elapsed time stands in for it while an answer is awaited."""

    def __init__(
        self, runtime: Runtime, interpreter: Interpreter, ms_max: int, counts_commands: bool
    ) -> None:
        self.interpreter = interpreter
        self._answer: Promise[LuaAnswer] = Promise()
        """The answer to the last request."""
        self._runtime = runtime
        self._head_start = HeadStart(interpreter.ask)
        self._counts_commands = counts_commands
        self._limit_s = ms_max / 1000
        self._too_long = f"the script ran longer than redis.script_ms_max, {ms_max} ms"
        self._clock: Callable[[], float] = runtime.now if counts_commands else lambda: interpreter.worked_s
        self._deadline_s = math.inf
        """The time on `_clock` at which the script must stop."""
        self._asked_s = -math.inf
        runtime.call_later(IDLE_S_MAX, self._end_if_idle)

    def ask(self, request: LuaRequest) -> Promise[LuaAnswer]:
        self._asked_s, now_s = self._runtime.now(), self._clock()
        keeps_deadline = isinstance(request, Resume) or (request.shares_time and self._counts_commands)
        if self._deadline_s == math.inf or not keeps_deadline:
            self._deadline_s = now_s + self._limit_s
        elif now_s >= self._deadline_s:
            self._on_deadline()
        asked = self._head_start if self.interpreter.is_alive else self.interpreter
        answer = self._answer = asked.ask(request)
        if not answer.is_done:
            timer = self._runtime.call_later(max(0.0, self._deadline_s - now_s), self._on_deadline)
            answer.on_done(lambda _: timer.cancel())
        return answer

    @property
    def is_in_script(self) -> bool:
        return not self._answer.is_done or isinstance(self._answer.result(), RedisCall)

    def overrun(self) -> str | None:
        return self._too_long if self._clock() >= self._deadline_s else None

    def retire(self) -> None:
        self.interpreter.kill("the script was abandoned")
        self._answer = Promise()

    def _on_deadline(self) -> None:
        self.interpreter.kill(self._too_long)

    def _end_if_idle(self) -> None:
        if self._runtime.now() > self._asked_s + self._limit_s + IDLE_S_MAX:
            self.interpreter.kill("the script was abandoned")
        elif self.interpreter.is_alive:
            self._runtime.call_later(IDLE_S_MAX, self._end_if_idle)
