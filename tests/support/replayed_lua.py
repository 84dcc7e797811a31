"""A deterministic `Interpreter`: the real sandbox, in this process and without a thread.

Lua 5.1 cannot suspend a script in `redis.call`. So after each call the script starts again, and gets the
replies that it has had so far. It must not loop: nothing here could stop it.
"""

from kvstore.base.runtime.promises import Promise
from kvstore.ports.redis.engine.lua_messages import Killed, Resume
from kvstore.ports.redis.lua.sandbox import Sandbox
from kvstore.ports.redis.service.head_start import HeadStart


class Replayed:
    def __init__(self, bytes_max=64 << 20):
        self.ready = Promise()
        self.ready.resolve(None)
        self.is_alive = True
        self.worked_s = 0.0
        self.logged = []
        self.head_start = HeadStart(self.ask)
        self._sandbox = Sandbox(self, bytes_max)
        self._request = self._stop = None
        self._replies, self._left = [], iter(())

    def answer(self, request):
        if not self.is_alive:
            return self._stop
        if isinstance(request, Resume):
            self._replies.append(request.reply)
        else:
            self._request, self._replies = request, []
        self._left, self._stop = iter(self._replies), None
        self.logged.clear()
        answer = self._sandbox.answer(self._request)
        return self._stop or answer

    def ask(self, request):
        answer = Promise()
        answer.resolve(self.answer(request))
        return answer

    def call(self, call):
        reply = next(self._left, None)
        self._stop = self._stop or (call if reply is None else None)
        return reply or b"-ERR this run only finds the next call\r\n"

    def log(self, level, text):
        self.logged.append((level, text))

    def kill(self, reason):
        self.is_alive, self._stop = False, Killed(reason)


def run(work, interpreter):
    """Drives a command to its end."""
    answer = None
    try:
        while True:
            request = work.send(answer)
            answer = None if request is None else interpreter.head_start.ask(request).result()
    except StopIteration as stop:
        return stop.value
