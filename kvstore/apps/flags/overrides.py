"""Lets a test decide what flags and experiments return, without a cluster."""

import inspect
from collections.abc import Callable, Mapping
from functools import wraps
from typing import Any, cast

from kvstore.rules.documents import check_name
from kvstore.rules.experiments.experiment import Variant
from kvstore.types import plain_text

overrides: list[dict[str, Variant]] = []
"""The variants by name of each open `override_flags` block, the innermost last."""


def override_flags(values: Mapping[str, Any]) -> _Block:
    """Within the block, every `Experiments` and `AsyncExperiments` of this process returns these values, in
    all threads and for all users. It does not ask the cluster for them, and reports no exposure.

        with override_flags({"checkout": True, "button": "green", "color": ("green", "#0a0")}):

    True and False are the variants `on` and `off`. A pair is the name and the value of a variant. Any other
    value is also the variant's name, as text. Blocks may be nested, or decorate a function."""
    return _Block({check_name(name): _variant_of(value) for name, value in values.items()})


class _Block:
    def __init__(self, variants: dict[str, Variant]) -> None:
        self._variants = dict(variants)

    def __enter__(self) -> None:
        overrides.append(self._variants)

    def __exit__(self, *exception: object) -> None:
        overrides[:] = [each for each in overrides if each is not self._variants]

    def __call__[F: Callable[..., Any]](self, function: F) -> F:
        if (
            inspect.isclass(function)
            or inspect.isgeneratorfunction(function)
            or inspect.isasyncgenfunction(function)
        ):
            raise TypeError("override_flags cannot decorate a class or a generator: use `with` inside it")

        def call(*arguments: Any, **named: Any) -> Any:
            with _Block(self._variants):
                return function(*arguments, **named)

        async def call_async(*arguments: Any, **named: Any) -> Any:
            with _Block(self._variants):
                return await function(*arguments, **named)

        return cast(F, wraps(function)(call_async if inspect.iscoroutinefunction(function) else call))


def overridden(name: str) -> Variant | None:
    return next((block[name] for block in overrides[::-1] if name in block), None)


def _variant_of(given: Any) -> Variant:
    match given:
        case bool():
            return Variant("on" if given else "off", given, "forced")
        case tuple((str(name), value)):
            return Variant(plain_text(name), value, "forced")
    return Variant(plain_text(given), given, "forced")
