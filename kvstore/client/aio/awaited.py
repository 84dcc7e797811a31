"""Wraps the methods that `AsyncClient` shares with `Client` as `async def` (see `base/__init__.py`)."""

from __future__ import annotations

from collections.abc import Callable, Coroutine
from functools import wraps
from types import CoroutineType
from typing import Any, Concatenate, ParamSpec, TypeVar

P = ParamSpec("P")
T = TypeVar("T")

# mypy types the result of an `async def` as Coroutine, and pyright as CoroutineType. Each checker needs its
# own type here, or it would reject a user's subclass or Protocol. Only mypy treats `MYPY` as true.
MYPY = False
if MYPY:

    def awaited(
        command: Callable[Concatenate[Any, P], T],
    ) -> Callable[Concatenate[Any, P], Coroutine[Any, Any, T]]: ...

else:

    def awaited(
        command: Callable[Concatenate[Any, P], T],
    ) -> Callable[Concatenate[Any, P], CoroutineType[Any, Any, T]]:
        """Return an `async def` with the signature and docstring of `command`, which awaits its result."""

        @wraps(command)
        async def method(*args: Any, **keywords: Any) -> Any:
            return await command(*args, **keywords)

        return method
