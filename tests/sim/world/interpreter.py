"""Stands in for the Lua process of a node."""

from collections.abc import Callable

from kvstore.base.runtime.promises import Promise
from kvstore.ports.redis.engine.lua_messages import Killed, LuaAnswer, LuaRequest
from tests.sim.world.world import SimRuntime
from tests.support.replayed_lua import Replayed


class SimInterpreter:
    """The real sandbox in virtual time. `delay_s` says how long each answer takes; None means that the
    process dies."""

    def __init__(self, runtime: SimRuntime, delay_s: Callable[[], float | None]) -> None:
        self.ready: Promise[None] = Promise()
        self.is_alive = True
        self.worked_s = 0.0
        self._runtime = runtime
        self._delay_s = delay_s
        self._lua = Replayed()
        self._answer: Promise[LuaAnswer] = Promise()
        runtime.call_later(0.05, self.ready.resolve, None)

    def ask(self, request: LuaRequest) -> Promise[LuaAnswer]:
        if self.is_alive:
            self._answer, delay_s = Promise(), self._delay_s()
            if delay_s is None:
                self._runtime.call_soon(self.kill, "the Lua process has ended")
            elif delay_s:
                self._runtime.call_later(delay_s, self._finish, delay_s, self._lua.answer(request))
            else:
                self._answer.resolve(self._lua.answer(request))
        return self._answer

    def _finish(self, delay_s: float, answer: LuaAnswer) -> None:
        self.worked_s += delay_s
        self._answer.resolve(answer)

    def kill(self, reason: str) -> None:
        self.is_alive = False
        waiting, self._answer = self._answer, Promise()
        self._answer.resolve(Killed(reason))
        self.ready.resolve(None)
        waiting.resolve(Killed(reason))
