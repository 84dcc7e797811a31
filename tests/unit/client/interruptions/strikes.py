"""Strikes a use of `uses.py` at one step after another, beside other callers, and checks what follows."""

import asyncio
import dis
import gc
import re
import selectors
import sys
import threading
import traceback
import uuid
import zlib
from itertools import count
from pathlib import Path
from types import ModuleType

import kvstore
from kvstore.client import KvError, OutcomeUnknown
from tests.unit.client.interruptions import uses

HUNG_S = 60
OTHERS = 3
PACKAGE = str(Path(kvstore.__file__).parent)
NAMES = [name for name in vars(uses) if name.startswith("use_")]
DEEP = {"use_incr", "use_get", "use_queue_put", "use_new_client", "use_limiter"}
"""All calls pass through the same transport, whose steps are struck only in these uses."""
TRANSPORT = re.compile(
    r"/client/(transport/|blocking/http|(blocking/)?coalesce|arguments|api_calls|op.py)|/base/forks"
)
NOT_OURS = re.compile(
    r"importlib|/logging/|warnings|:__(del|repr)__$|weakref.*:_?remove$|weakref.py:__call__$"
)
"""Python itself drops an exception in a finalizer, and the locks of imports and logs are its own."""

blocking = ModuleType("blocking")
_source = Path(uses.__file__).read_text().replace("get_or_await", "get_or_load")
exec(compile(re.sub(r"\b(async |await |Async)", "", _source), uses.__file__, "exec"), vars(blocking))


class TimeLimit(BaseException):
    pass


class Steps:
    """A profile function that acts like a signal handler, at the first step at which it has not acted yet.
    Steps are the start or resumption of a function, and the return from C. It takes one in `every`."""

    def __init__(self, seed=0, every=1, is_deep=True):
        self.seed, self.every, self.is_deep = seed, every, is_deep
        self.passed, self.struck_count = set(), 0

    def run(self, call, act):
        self.act, self.where = act, None
        gc.disable()  # The finalizers that it runs are no steps of this call.
        self.report, sys.unraisablehook = sys.unraisablehook, self.on_unraisable
        sys.setprofile(self)
        try:
            return call()
        finally:
            sys.setprofile(None)
            sys.unraisablehook = self.report
            gc.enable()

    def on_unraisable(self, unraisable):
        """Closing a generator expression, as after `any`, looks like its resumption to a profile function.
        But it runs no code, so no signal can strike there."""
        is_closing = (unraisable.err_msg or "").startswith("Exception ignored while closing generator")
        if is_closing and re.match(r"at call in \S+:<genexpr> ", self.where or ""):
            self.where = None
            self.struck_count -= 1
        else:
            self.report(unraisable)

    def __call__(self, frame, event, _):
        if event not in ("call", "c_return"):
            return
        code, back = frame.f_code, frame.f_back
        step = (code, frame.f_lasti, back.f_code, back.f_lasti)
        if step in self.passed:
            return
        if event == "call":
            operation, argument = code.co_code[frame.f_lasti : frame.f_lasti + 2]
            if operation != dis.opmap["RESUME"] or argument & 2:  # a throw, or a `yield from`
                return
        self.passed.add(step)
        if zlib.crc32(f"{self.seed}{code.co_qualname}{frame.f_lasti}{back.f_lasti}".encode()) % self.every:
            return
        stack = [
            f"{each.f_code.co_filename}:{line}:{each.f_code.co_name}"
            for each, line in traceback.walk_stack(frame)
        ]
        is_inside = any(each.startswith(PACKAGE) for each in stack[event == "call" :])
        is_shallow = not any(map(TRANSPORT.search, stack[1:]))
        if is_inside and (self.is_deep or is_shallow) and not any(map(NOT_OURS.search, stack)):
            sys.setprofile(None)
            self.where = f"at {event} in " + " < ".join(each.rpartition("/")[2] for each in stack[:7])
            self.struck_count += 1
            self.act()


def raising(kind):
    def act():
        raise kind("timed out")

    return act


class Caller(threading.Thread):
    def __init__(self, call, *arguments):
        super().__init__(daemon=True)
        self.call, self.arguments, self.kind, self.trace = call, arguments, None, ""
        self.start()

    def run(self):
        try:
            self.call(*self.arguments)
        except BaseException as error:  # noqa: BLE001 - judged by `expect`
            self.kind, self.trace = type(error), traceback.format_exc(-4)

    def expect(self, kinds=(), *, may_return=True):
        self.join(HUNG_S)
        assert not self.is_alive(), "hangs in\n" + "".join(
            traceback.format_stack(sys._current_frames()[self.ident], 5)
        )
        assert issubclass(self.kind, kinds) if self.kind else may_return, (
            self.trace or "the exception was lost"
        )


def strike_threads(address, name, kind, seed, every):
    """Raise `kind` at each step, or close the client if it is None. Returns the number of strikes."""
    steps, misses = Steps(seed, every, name in DEEP), 0
    for number in count():
        try:
            _round_of_threads(address, getattr(blocking, name), kind, steps, number % (OTHERS + 1))
        except AssertionError as error:
            raise AssertionError(f"{name}, {steps.where}: {error}") from None
        # The path of a call depends on the others, so a round without a new step is not yet the end.
        misses = 0 if steps.where else misses + 1
        is_thorough = every == 1 or not steps.struck_count
        if misses > (40 if is_thorough and name in DEEP else OTHERS if is_thorough or name in DEEP else 0):
            return steps.struck_count


def _round_of_threads(address, use, kind, steps, victim):
    program, together = blocking.Program(address, uuid.uuid4().hex), threading.Barrier(OTHERS + 1)

    def call(number):
        together.wait()
        if number == victim:
            steps.run(lambda: use(program, f"{program.name}/{number}"), raising(kind) if kind else kv.close)
        else:
            use(program, f"{program.name}/{number}")

    with program.kv as kv:
        kv.get("routes")
        callers = [Caller(call, number) for number in range(OTHERS + 1)]
        struck = callers.pop(victim)
        struck.expect(kind or KvError)
        struck.expect(kind or KvError, may_return=not (kind and steps.where))
        for each in callers:
            each.expect(KvError if not kind else () if use is blocking.use_get else OutcomeUnknown)
        Caller(use, program, f"{program.name}/new").expect(KvError if kv.is_closed else ())


class _Passes(selectors.DefaultSelector):
    """Acts after a number of passes of the event loop, which are the steps of asyncio."""

    left, act = -1, None

    def select(self, timeout=None):
        self.left -= 1
        if self.left:
            return super().select(timeout)
        self.act()
        return super().select(0)


def strike_tasks(address, name, closes, seed, every):
    """Cancel the call, or close the client, in each pass of the event loop. Returns the number of strikes."""
    passes = _Passes()

    async def round_at(step):
        program, use, struck = uses.Program(address, uuid.uuid4().hex), getattr(uses, name), []

        def act():
            if not victim.done():
                struck.append(asyncio.ensure_future(kv.close()) if closes else victim.cancel())

        async with asyncio.timeout(HUNG_S), program.kv as kv:
            await kv.get("routes")
            tasks = [asyncio.create_task(use(program, f"{program.name}/{n}")) for n in range(OTHERS + 1)]
            victim, passes.left, passes.act = tasks[step % len(tasks)], step // len(tasks) + 1, act
            await asyncio.wait(tasks)
            tasks.append(asyncio.create_task(use(program, f"{program.name}/new")))
            await asyncio.wait(tasks)
        for task in tasks:
            if task is victim and struck and not closes:
                assert task.cancelled(), f"{name}: the cancellation at step {step} was lost"
            elif not (closes and isinstance(task.exception(), KvError)):
                task.result()
        return bool(struck)

    hits = []
    with asyncio.Runner(loop_factory=lambda: asyncio.SelectorEventLoop(passes)) as runner:
        for step in count(zlib.crc32(str(seed).encode()) % every, every):
            hits.append(runner.run(round_at(step)))
            if not any(hits[-OTHERS - 1 if every == 1 else -1 :]):
                return sum(hits)


def use_all(address):
    """Run each use once with each client."""

    async def in_loop():
        async with (program := uses.Program(address, uuid.uuid4().hex)).kv:
            for name in NAMES:
                await getattr(uses, name)(program, f"{program.name}/{name}/")
            async with program.limiter as limiter:
                limiter.start(), limiter.check_here(user="ann"), program.near.peek(program.name)

    with (program := blocking.Program(address, uuid.uuid4().hex)).kv as kv:
        for name in NAMES:
            getattr(blocking, name)(program, f"{program.name}/{name}/")
        with kv.batch() as batch:  # more than one request
            for _ in range(1100):
                batch.get("k")
    asyncio.run(in_loop())
