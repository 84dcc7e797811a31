"""Debug logs of retries, and OpenTelemetry spans of calls. Neither has keys, values or tokens.

This module uses logging and OpenTelemetry only if the program has imported them, since it cannot otherwise
have configured them.
"""

import inspect
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import lru_cache, wraps
from sys import modules
from typing import Any

_TRACING = "opentelemetry.trace"
_NO_SPAN = nullcontext()


def debug(message: str, *values: object) -> None:
    if "logging" in modules:
        import logging

        logging.getLogger("kvstore.client").debug(message, *values)


def with_spans[T: type](commands: type, **others: str) -> Callable[[T], T]:
    """A class decorator that makes a span for each call of the public methods that `commands` defines.
    `others` maps the names of further methods to the names of their spans."""

    def decorate(kind: T) -> T:
        names = {name: name for name in vars(commands) if not name.startswith("_")}
        for name, operation in (names | others).items():
            if inspect.isfunction(method := getattr(kind, name, None)):
                setattr(kind, name, _traced(method, operation))
        return kind

    return decorate


def span(operation: str) -> AbstractContextManager[None]:
    """Make a span for a block."""
    return _span(operation) if _TRACING in modules else _NO_SPAN


def _traced(method: Callable[..., Any], operation: str) -> Callable[..., Any]:
    # Bypass the wrapper of `awaited`, which saves one coroutine for each call.
    command = getattr(method, "__wrapped__", method)

    def blocking(*args: Any, **keywords: Any) -> Any:
        if _TRACING not in modules:
            return method(*args, **keywords)
        with _span(operation):
            return method(*args, **keywords)

    async def awaiting(*args: Any, **keywords: Any) -> Any:
        if _TRACING not in modules:
            return await command(*args, **keywords)
        with _span(operation):
            return await command(*args, **keywords)

    return wraps(method)(awaiting if inspect.iscoroutinefunction(method) else blocking)


@lru_cache(1)
def _tracer_of(provider: Any) -> Any:
    return provider.get_tracer("kvstore.client")


@contextmanager
def _span(operation: str) -> Iterator[None]:
    # Use `__import__` instead of `sys.modules`, because it waits if another thread is still importing the
    # module.
    trace = __import__(_TRACING, fromlist=["*"])
    provider = trace.get_tracer_provider()
    if isinstance(provider, trace.ProxyTracerProvider):  # No tracer is configured.
        yield
        return
    with _tracer_of(provider).start_as_current_span(
        f"kvstore {operation}",
        kind=trace.SpanKind.CLIENT,
        attributes={"db.system.name": "kvstore", "db.operation.name": operation},
        # Do not record errors, because their text may quote a key or a value.
        record_exception=False,
        set_status_on_exception=False,
    ) as made:
        try:
            yield
        except Exception as error:
            made.set_attribute("error.type", type(error).__name__)
            made.set_status(trace.StatusCode.ERROR)
            raise
