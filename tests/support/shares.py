"""Selects the parameters of a long table that run by default."""

from collections.abc import Iterable
from typing import Any

import pytest


def few_rows(rows: Iterable[tuple[Any, ...]], step: int) -> list[Any]:
    """For several parameters at once: every `step`th row runs by default, the others with `-m slow`."""
    return [pytest.param(*row, marks=pytest.mark.slow) if at % step else row for at, row in enumerate(rows)]


def few(values: Iterable[Any], count: int) -> list[Any]:
    """The first `count` run by default, the others with `-m slow`."""
    every = list(values)
    return [*every[:count], *(pytest.param(value, marks=pytest.mark.slow) for value in every[count:])]


def always(*row: Any) -> Any:
    """A slow row that is in every sample, such as a seed that once failed."""
    return pytest.param(*row, marks=[pytest.mark.slow, pytest.mark.always])


def few_slow(seeds: Iterable[int], count: int) -> list[Any]:
    """The first `count` run with `-m slow`, the others with `-m sim_long`."""
    slow, long = pytest.mark.slow, pytest.mark.sim_long
    return [pytest.param(seed, marks=slow if at < count else long) for at, seed in enumerate(seeds)]
