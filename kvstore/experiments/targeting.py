"""Conditions on the attributes of a user. A user must meet all of them to take part in an experiment."""

from __future__ import annotations

import operator
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final, NamedTuple

Meets = Callable[[Any], bool]


class Condition(NamedTuple):
    attribute: str
    operator: str
    wanted: Any


class Target:
    """A list of conditions, compiled for fast evaluation."""

    __slots__ = ("_checks",)

    def __init__(self, conditions: Sequence[Condition]) -> None:
        self._checks = [
            (each.attribute, OPERATORS[each.operator](each.wanted), each.operator in MET_BY_ABSENCE)
            for each in conditions
        ]

    def covers(self, user: str, attributes: Mapping[str, Any]) -> bool:
        """Whether the user meets all conditions. The attribute named "user" is the `user` argument."""
        for name, meets, is_met_by_absence in self._checks:
            found = user if name == "user" else attributes.get(name)
            if not (is_met_by_absence if found is None else meets(found)):
                return False
        return True


def _one_of(wanted: Sequence[Any]) -> Meets:
    # The garbage collector skips a dict of plain values, but took 150 ms for sets with a million values.
    values = dict.fromkeys(wanted)
    return lambda found: isinstance(found, str | int | float) and found in values


def _ordered(compare: Callable[[Any, Any], bool]) -> Callable[[Any], Meets]:
    """Text is compared only with text, and numbers with numbers. Any other value fails the condition."""

    def ready(wanted: Any) -> Meets:
        kind = str if isinstance(wanted, str) else int | float
        return lambda found: isinstance(found, kind) and compare(found, wanted)

    return ready


def _contains(wanted: Any) -> Meets:
    """Tests for a substring of a text, or for an element of a list."""

    def meets(found: Any) -> bool:
        if isinstance(found, str):
            return isinstance(wanted, str) and wanted in found
        return isinstance(found, list | tuple | set | frozenset) and wanted in found

    return meets


def _not(ready: Callable[[Any], Meets]) -> Callable[[Any], Meets]:
    def negated(wanted: Any) -> Meets:
        meets = ready(wanted)
        return lambda found: not meets(found)

    return negated


def _equals(wanted: Any) -> Meets:
    return lambda found: bool(found == wanted)


OPERATORS: Final[dict[str, Callable[[Any], Meets]]] = {
    "eq": _equals,
    "ne": _not(_equals),
    "in": _one_of,
    "not_in": _not(_one_of),
    "lt": _ordered(operator.lt),
    "le": _ordered(operator.le),
    "gt": _ordered(operator.gt),
    "ge": _ordered(operator.ge),
    "contains": _contains,
    "starts_with": lambda wanted: lambda found: isinstance(found, str) and found.startswith(wanted),
}
MET_BY_ABSENCE: Final = frozenset({"ne", "not_in"})
ORDERS: Final = frozenset({"lt", "le", "gt", "ge"})
