"""The registry of planted bugs; see `mutations.py`."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, NamedTuple


class Mutation(NamedTuple):
    name: str
    pitfall: int
    claim: str
    plant: Callable[[], Any]
    """Returns the context manager within which the bug is active."""
    shows_in_growth: bool = False
    """The bug shows only when nodes are removed, so it is hunted with `growth.py`."""
    shown_by: str = ""
    """`FILE::NAME` of a test without arguments that fails with the bug, for a schedule that seeds rarely
    reach."""
    port: str = ""
    """`etcd` or `redis`, if the bug is hunted with the clients of that port."""


MUTATIONS: dict[str, Mutation] = {}


def planted(
    pitfall: int,
    claim: str,
    *,
    shows_in_growth: bool = False,
    shown_by: str = "",
    port: str = "",
) -> Callable[[Callable[[], Iterator[None]]], None]:
    def register(plant: Callable[[], Iterator[None]]) -> None:
        name = plant.__name__
        MUTATIONS[name] = Mutation(
            name, pitfall, claim, contextmanager(plant), shows_in_growth, shown_by, port
        )

    return register
