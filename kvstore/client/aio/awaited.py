"""Wraps the methods that `AsyncClient` shares with `Client` as `async def` (see `base/__init__.py`)."""

import inspect
from collections.abc import Callable, Coroutine
from functools import update_wrapper, wraps
from types import CoroutineType, FunctionType
from typing import Any, Concatenate

# mypy types the result of an `async def` as Coroutine, and pyright as CoroutineType. Each checker needs its
# own type here, or it would reject a user's subclass or Protocol. Only mypy treats `MYPY` as true.
MYPY = False
if MYPY:

    def awaited[**P, T](
        command: Callable[Concatenate[Any, P], T],
    ) -> Callable[Concatenate[Any, P], Coroutine[Any, Any, T]]: ...

else:

    def awaited[**P, T](
        command: Callable[Concatenate[Any, P], T],
    ) -> Callable[Concatenate[Any, P], CoroutineType[Any, Any, T]]:
        """Return an `async def` with the signature and docstring of `command`, which awaits its result."""

        @wraps(_marked_copy(command))
        async def method(*args: Any, **keywords: Any) -> Any:
            return await command(*args, **keywords)

        return method


def _marked_copy(function: Any) -> Any:
    """Copy a function and those that it wraps, and mark them as coroutine functions. Mocks
    look at the innermost one, which the blocking client shares."""
    code, closure = function.__code__, function.__closure__
    made = FunctionType(code, function.__globals__, None, function.__defaults__, closure)
    made.__kwdefaults__ = function.__kwdefaults__
    del update_wrapper(made, function).__wrapped__
    made.__annotations__ = function.__annotations__  # or Python would compute them anew
    if hasattr(function, "__wrapped__"):
        vars(made)["__wrapped__"] = _marked_copy(function.__wrapped__)
    return inspect.markcoroutinefunction(made)
