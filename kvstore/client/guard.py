"""Refuses a client's own calls inside a function that it may run again: that of `transact` or `Typed.update`.

Each run would repeat a write, and the commit of a transaction would not check a read.

The guard stands where a public method begins. Further down, a call may be sent by another thread or task, in
one request with others. So whatever a driver runs as a plan passes, like the requests of the transaction.
"""

from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from contextvars import ContextVar, copy_context
from functools import wraps
from operator import attrgetter
from typing import Any, Final, NamedTuple

_BEFORE: Final = "call it before transact()"
_AFTER: Final = "call it after transact() has returned"
_DELETE_EACH: Final = "use t.scan() and t.delete()"
_ENQUEUE: Final = "use t.enqueue(queue, value)"
_OUTER: Final = "use the t of the outer transaction"

READS: Final = {
    "kv.get": "use t.get()",
    "kv.get_all": "use t.get_all()",
    "kv.wait_for": f"use t.get(), or {_BEFORE}",
    "kv.scan": "use t.scan()",
    "kv.count": "use t.count()",
    "kv.batch": "use t.get_all()",
    **{
        f"queue.{name}": _BEFORE
        for name in ("peek", "length", "info", "waiting", "running", "delayed", "dead_letters")
    },
}
"""The guarded reads, each with the advice of its error."""
WRITES: Final = {
    "kv.put": "use t.put()",
    "kv.delete": "use t.delete()",
    "kv.incr": "use t.incr()",
    "kv.touch": "use t.get(), and t.put() with a ttl",
    "kv.delete_range": _DELETE_EACH,
    "kv.delete_all": _DELETE_EACH,
    "kv.commit": "use t.get(), t.put(), t.delete() and t.incr()",
    "kv.batch": "use t.put(), t.delete() and t.incr()",
    "kv.txn": _OUTER,
    "kv.transact": _OUTER,
    "typed.update": "use t.typed(…).update()",
    "queue.put": _ENQUEUE,
    "queue.put_many": _ENQUEUE,
    "queue.take": f"{_BEFORE}, and use t.ack(job)",
    **{
        f"queue.{name}": _AFTER
        for name in ("cancel", "schedule", "unschedule", "retry_dead", "delete_dead", "delete")
    },
    "job.ack": "use t.ack(job)",
    "job.release": _AFTER,
}


class _Run(NamedTuple):
    """One run of a function. Tasks that it starts inherit this, and may outlast it."""

    driver: object
    is_transaction: bool
    may_repeat: Callable[[], bool]


_runs: ContextVar[tuple[_Run, ...]] = ContextVar("kvstore_runs", default=())


def check(driver: object, call: str, *, is_write: bool = True) -> None:
    """Raise RuntimeError if the caller is inside a function in which this driver's client must not make the
    call, which is a key of `WRITES` or `READS`."""
    for run in _runs.get():
        if run.driver is not driver or not run.may_repeat():
            continue
        if run.is_transaction and is_write:
            raise RuntimeError(f"{call}() inside transact() would be repeated with each run: {WRITES[call]}")
        if run.is_transaction:
            raise RuntimeError(
                f"{call}() inside transact() would not be checked by the commit: {READS[call]}"
            )
        if is_write:
            raise RuntimeError(
                f"{call}() inside the function of update() would be repeated with each run: "
                "call it after update() has returned, or make both changes in one transact()"
            )


def guarded[T: type](owner: str, driver: str = "_driver") -> Callable[[T], T]:
    """A class decorator that checks each call of those methods which the tables have under `owner`. `driver`
    is the path of attributes from an instance to its driver."""

    def decorate(kind: T) -> T:
        for name, method in list(vars(kind).items()):
            if (call := f"{owner}.{name}") in WRITES or call in READS:
                setattr(kind, name, _checked(method, call, attrgetter(driver)))
        return kind

    return decorate


def _checked(method: Callable[..., Any], call: str, driver_of: Callable[[Any], object]) -> Callable[..., Any]:
    @wraps(method)
    def checked(self: Any, /, *args: Any, **keywords: Any) -> Any:
        if _runs.get() and not _reads_the_past(keywords):
            check(driver_of(self), call, is_write=call in WRITES)
        return method(self, *args, **keywords)

    return checked


def _reads_the_past(keywords: Mapping[str, Any]) -> bool:
    return keywords.get("consistency") == "stale" or keywords.get("revision") is not None


def in_transaction(driver: object, may_repeat: Callable[[], bool]) -> AbstractContextManager[None]:
    """Guard a block and the tasks that it starts, for as long as `may_repeat()` is true."""
    return _with_runs((*_open_runs(), _Run(driver, True, may_repeat)))


def in_update[T](driver: object, change: Callable[[T], T], value: T) -> T:
    """Return `change(value)`, and guard against writes meanwhile."""
    is_running = True
    context = copy_context()  # so that no interruption can leave the caller guarded
    context.run(_runs.set, (*_open_runs(), _Run(driver, False, lambda: is_running)))
    try:
        return context.run(change, value)
    finally:
        is_running = False


def unguarded() -> AbstractContextManager[None]:
    """Let all calls of a block pass, and those of the tasks that it starts. This is for caches and the like,
    which are no part of a transaction."""
    return _with_runs(()) if _runs.get() else nullcontext()


def _open_runs() -> list[_Run]:
    return [run for run in _runs.get() if run.may_repeat()]


@contextmanager
def _with_runs(runs: tuple[_Run, ...]) -> Iterator[None]:
    token = _runs.set(runs)
    try:
        yield
    finally:
        # The reset fails if the garbage collector closes a coroutine, because that runs in another context.
        with suppress(ValueError):
            _runs.reset(token)
