"""Blocking code on virtual time. Each thread is a greenlet that an event of the world resumes, so only one
runs at a time, and a seed replays. The classes stand in for those of the standard library."""

from collections.abc import Callable, Iterable
from functools import partial
from typing import Any, Self

from greenlet import GreenletExit, getcurrent, greenlet

from tests.sim.world.world import World


class Program:
    """Threads that end together. An exception that leaves one of them is raised by the world's step."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.is_killed = False
        self._threads: list[greenlet] = []

    def spawn(self, work: Callable[[], object]) -> None:
        self.world.after(0.0, self._begin, work)

    def _begin(self, work: Callable[[], object]) -> None:
        if not self.is_killed:
            thread = greenlet(work)
            thread.program = self
            self._threads = [*filter(None, self._threads), thread]
            thread.switch()

    def kill(self) -> None:
        """The threads unwind, so that they close their files. They can no longer wait or send."""
        self.is_killed = True
        for thread in self._threads:
            if thread and thread is not getcurrent():
                thread.parent = getcurrent()
                thread.throw()


def this_program() -> Any:
    return getcurrent().program


def sleep(seconds: float) -> None:
    Event().wait(seconds)


class Event:
    """Only a thread can wait for it. Any callback of the world can set it."""

    def __init__(self) -> None:
        self._is_set = False
        self._wakers: list[Callable[[], object]] = []

    def is_set(self) -> bool:
        return self._is_set

    def clear(self) -> None:
        self._is_set = False

    def set(self) -> None:
        self._is_set = True
        for wake in self._wakers:
            wake()

    def wait(self, timeout: float | None = None) -> bool:
        thread, world = getcurrent(), this_program().world
        if this_program().is_killed:
            raise GreenletExit
        if self._is_set:
            return True
        resumptions = [] if timeout is None else [world.after(timeout, thread.switch, False)]
        self._wakers.append(wake := lambda: resumptions.append(world.after(0.0, thread.switch, True)))
        try:
            return thread.parent.switch()
        finally:
            self._wakers.remove(wake)
            for each in resumptions:
                each.cancel()


class Thread:
    def __init__(self, target: Callable[..., object], args: tuple[Any, ...] = (), **_: object) -> None:
        self._work = partial(target, *args)
        self._ended = Event()

    def start(self) -> None:
        this_program().spawn(lambda: (self._work(), self._ended.set()))

    def is_alive(self) -> bool:
        return not self._ended.is_set()

    def join(self, timeout: float | None = None) -> None:
        self._ended.wait(timeout)


def start(work: Callable[[], object], _name: str) -> Thread:
    (thread := Thread(work)).start()
    return thread


class Future:
    """The first outcome counts."""

    def __init__(self) -> None:
        self.ended = Event()

    def settle(self, outcome: object, *, is_returned: bool = False) -> None:
        """`result` raises an outcome that is an exception, unless it `is_returned`."""
        if not self.ended.is_set():
            self._outcome, self._is_raised = outcome, isinstance(outcome, Exception) and not is_returned
            self.ended.set()

    def result(self) -> Any:
        self.ended.wait()
        return self.outcome()

    def outcome(self) -> Any:
        """Like `result` of a future that has ended, but also outside a thread."""
        if self._is_raised:
            raise self._outcome
        return self._outcome


class ThreadPoolExecutor:
    """Starts all work at once, whatever its number of workers."""

    def __init__(self, *_: object) -> None:
        self._futures: list[Future] = []

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.shutdown()

    def submit(self, work: Callable[..., object], *arguments: object) -> Future:
        def run() -> None:
            try:
                future.settle(work(*arguments), is_returned=True)
            except Exception as error:  # noqa: BLE001 - `result` raises it
                future.settle(error)

        self._futures.append(future := Future())
        this_program().spawn(run)
        return future

    def map(self, work: Callable[[Any], object], arguments: Iterable[object]) -> list[Any]:
        futures = [self.submit(work, each) for each in arguments]
        return [each.result() for each in futures]

    def shutdown(self, *, wait: bool = True) -> None:
        for future in self._futures if wait else ():
            future.ended.wait()
