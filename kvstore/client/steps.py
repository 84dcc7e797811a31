"""Lets a blocking class and its asyncio twin share a method that makes several calls.

The method is written once, as *steps*: a generator that yields the result of each call and gets its value
back, as in `item = yield kv.get(key)`. `run` sends the result straight back, and `run_async` awaits it first.

Do not use steps for code without I/O, which they would slow down. Do not call a user's cached function from
steps either. If it raised StopIteration, Python would turn that into a RuntimeError, and a recursive function
would reach the recursion limit sooner.
"""

import time
from collections.abc import Callable, Generator
from functools import wraps
from typing import Any, Final, NamedTuple, cast

from kvstore.base.interruptions import Latch

type Steps[R] = Generator[Any, Any, R]


def run[R](steps: Steps[R]) -> R:
    outcome = None
    try:
        while True:
            outcome = steps.send(outcome)
    except StopIteration as end:
        result: R = end.value
        return result
    finally:
        steps.close()  # This runs the generator's `finally` blocks if a Ctrl-C came between two steps.


async def run_async[R](steps: Steps[R]) -> R:
    try:
        call = next(steps)
        while True:
            try:
                outcome = await call
            except BaseException as error:  # noqa: BLE001 - raised in the steps, a cancellation too
                call = steps.throw(error)
            else:
                call = steps.send(outcome)
    except StopIteration as end:
        result: R = end.value
        return result


async def _sleep_async(seconds: float) -> None:
    import asyncio  # late, so that a blocking program does not load it

    await asyncio.sleep(seconds)


class Runner(NamedTuple):
    """How a class runs its steps, and how these wait. The functions of `ASYNC` return awaitables."""

    run: Callable[[Steps[Any]], Any]
    sleep: Callable[[float], object]
    wait: Callable[[Latch], object]


# `time.sleep` is looked up at each call, because gevent may replace it later.
BLOCKING: Final = Runner(run, lambda seconds: time.sleep(seconds), Latch.wait)
ASYNC: Final = Runner(run_async, _sleep_async, Latch.wait_async)


def stepwise[**P, R](steps: Callable[P, Steps[R]]) -> Callable[P, R]:
    """Turn steps into a method that runs them with its object's `_runner`. The return type is that of the
    blocking class. The asyncio class wraps a public method with `awaited`, as in `base/__init__.py`.
    The module of the steps needs `from __future__ import annotations`."""
    # Replace `Steps[X]` by `X`, so that `help` and `inspect.signature` show what the caller gets.
    steps.__annotations__["return"] = steps.__annotations__["return"].removeprefix("Steps[")[:-1]

    @wraps(steps)
    def method(*args: P.args, **keywords: P.kwargs) -> R:
        return cast("R", cast("Any", args[0])._runner.run(steps(*args, **keywords)))

    return method
