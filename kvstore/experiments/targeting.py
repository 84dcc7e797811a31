"""Conditions on the attributes of a user. To take part, a user must meet all conditions of one rule."""

from __future__ import annotations

import operator
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final, NamedTuple

from kvstore.experiments.versions import version_of

Meets = Callable[[Any], bool]


class Condition(NamedTuple):
    attribute: str
    operator: str
    wanted: Any


Rule = tuple[Condition, ...]


class Target:
    """Rules, compiled for fast evaluation."""

    __slots__ = ("_rules",)

    def __init__(self, *rules: Sequence[Condition]) -> None:
        self._rules = [
            [
                (each.attribute, OPERATORS[each.operator](each.wanted), each.operator in MET_BY_ABSENCE)
                for each in rule
            ]
            for rule in rules
        ]

    def covers(self, user: str | None, attributes: Mapping[str, Any]) -> bool:
        """Whether the user meets any rule. The attribute named "user" is the `user` argument."""
        for rule in self._rules:
            for name, meets, is_met_by_absence in rule:
                found = user if name == "user" else attributes.get(name)
                if not (is_met_by_absence if found is None else meets(found)):
                    break
            else:
                return True
        return False


def _one_of(wanted: Sequence[Any]) -> Meets:
    # A dict, not a set: the garbage collector skips a dict of plain values, but needed 150 ms to scan sets
    # with a million values.
    values = dict.fromkeys(wanted)
    return lambda found: isinstance(found, str | int | float) and found in values


def _ordered(compare: Callable[[Any, Any], bool]) -> Callable[[Any], Meets]:
    """Text is compared only with text, and numbers with numbers. Any other value fails the condition."""

    def ready(wanted: Any) -> Meets:
        kind = str if isinstance(wanted, str) else int | float
        return lambda found: isinstance(found, kind) and compare(found, wanted)

    return ready


def _as_versions(compare: Callable[[Any, Any], bool]) -> Callable[[Any], Meets]:
    def ready(wanted: Any) -> Meets:
        bound = version_of(wanted)
        return lambda found: (version := version_of(found)) is not None and compare(version, bound)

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


VERSIONS: Final = {
    "version_eq": _as_versions(operator.eq),
    "version_ne": _not(_as_versions(operator.eq)),
    "version_lt": _as_versions(operator.lt),
    "version_le": _as_versions(operator.le),
    "version_gt": _as_versions(operator.gt),
    "version_ge": _as_versions(operator.ge),
}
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
    **VERSIONS,
}
MET_BY_ABSENCE: Final = frozenset({"ne", "not_in", "version_ne"})
ORDERS: Final = frozenset({"lt", "le", "gt", "ge"})
