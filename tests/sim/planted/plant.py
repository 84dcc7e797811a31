"""The registry of planted bugs; see `mutations.py`."""

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from typing import NamedTuple

from tests.sim.runs.aim import ANYTHING, Aim


class Mutation(NamedTuple):
    name: str
    pitfall: int
    claim: str
    plant: Callable[[], AbstractContextManager[None]]
    """Returns the context manager within which the bug is active."""
    aim: Aim = ANYTHING
    """The runs in which seeds look for the bug. The seed that finds it is in `planted_seeds.json`."""
    shown_by: str = ""
    """Instead of a seed: `FILE::NAME` of a test without arguments that fails with the bug."""
    sign: str = ""
    """A pattern that the verdict must contain, so that a failure for another reason is no find."""


MUTATIONS: dict[str, Mutation] = {}


def planted(
    pitfall: int, claim: str, *, aim: Aim = ANYTHING, shown_by: str = "", sign: str = ""
) -> Callable[[Callable[[], Iterator[None]]], None]:
    def register(plant: Callable[[], Iterator[None]]) -> None:
        name = plant.__name__
        assert name not in MUTATIONS, f"two planted bugs are named {name}"
        MUTATIONS[name] = Mutation(name, pitfall, claim, contextmanager(plant), aim, shown_by, sign)

    return register
