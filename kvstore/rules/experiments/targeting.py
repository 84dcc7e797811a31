"""Conditions on the attributes of a user. To take part, a user must meet all conditions of one rule."""

import operator
import re
from calendar import timegm
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final, NamedTuple

from kvstore.rules.experiments.versions import version_of

type Meets = Callable[[Any], bool]


class Condition(NamedTuple):
    attribute: str
    operator: str
    wanted: Any


type Rule = tuple[Condition, ...]
type Convert = Callable[[Condition, Any], Any]
"""A function that converts an attribute's value if its type is not one that the condition can compare (see
`types_for`)."""

PLAIN: Final = str | int | float
COLLECTION: Final = list | tuple | set | frozenset
_NUMBER: Final = re.compile(r"[-+]?[0-9]{1,100}(\.[0-9]{1,100})?")
_TIME: Final = re.compile(
    r"([1-9]\d{3})-(0[1-9]|1[0-2])-(\d\d)"
    r"(?:[Tt ](\d\d):(\d\d)(?::(\d\d(?:\.\d{1,9})?))?(?:[Zz]|([-+]\d\d):?(\d\d)?)?)?",
    re.ASCII,
)
DAY_S: Final = 86_400
_BOOLEANS: Final = {"true": True, "True": True, "false": False, "False": False}


class Target:
    """Rules, compiled for fast evaluation."""

    __slots__ = ("_convert", "_rules")

    def __init__(self, *rules: Sequence[Condition], convert: Convert | None = None) -> None:
        self._convert = convert
        self._rules = [
            [(each.attribute, OPERATORS[each.operator](each.wanted), types_for(each), each) for each in rule]
            for rule in rules
        ]

    def covers(self, user: str | None, attributes: Mapping[str, Any]) -> bool:
        """Whether the user meets any rule. The attribute named "user" is the `user` argument."""
        for rule in self._rules:
            for name, meets, types, condition in rule:
                found = user if name == "user" else attributes.get(name)
                if type(found) not in types and found is not None and self._convert is not None:
                    found = self._convert(condition, found)
                if not (condition.operator in MET_BY_ABSENCE if found is None else meets(found)):
                    break
            else:
                return True
        return False


def types_for(condition: Condition) -> tuple[type, ...]:
    """The types of the single values that the condition can compare."""
    values = _listed(condition.wanted)
    wanted = set(map(type, values))
    takes_numbers = wanted - {str} or (
        condition.operator in BY_VALUE and any(spelt_by(each) is not None for each in values)
    )
    return ((str,) if str in wanted else ()) + ((int, float, bool) if takes_numbers else ())


def _listed(wanted: Any) -> list[Any]:
    return wanted if isinstance(wanted, list) else [wanted]


def _one_of(wanted: Sequence[Any]) -> Meets:
    # A dict, not a set: the garbage collector skips a dict of plain values, but needed 150 ms to scan sets
    # with a million values.
    values = dict.fromkeys(wanted)
    return lambda found: isinstance(found, PLAIN) and found in values


def _in_either_form(ready: Callable[[Any], Meets]) -> Callable[[Any], Meets]:
    """Extends a test for equality, so that 7 meets "7", and "7" meets 7. Two texts must still be the same."""

    def extended(wanted: Any) -> Meets:
        is_listed, values = ready(wanted), _listed(wanted)
        has_numbers = not all(isinstance(each, str) for each in values)
        spelt = dict.fromkeys(spelt_by(each) for each in values if isinstance(each, str))
        spelt.pop(None, None)

        def meets(found: Any) -> bool:
            if isinstance(found, str):
                return is_listed(found) or (has_numbers and is_listed(spelt_by(found)))
            return is_listed(found) or (isinstance(found, PLAIN) and found in spelt)

        return meets

    return extended


def _ordered(compare: Callable[[Any, Any], bool]) -> Callable[[Any], Meets]:
    """Two texts are compared as times if both spell one, and else as text. Beside a number, a text counts as
    the number that it spells. Any other value fails the condition."""

    def ready(wanted: Any) -> Meets:
        bound = spelt_by(wanted) if isinstance(wanted, str) else wanted
        bound_s = seconds_spelt_by(wanted) if isinstance(wanted, str) else None

        def meets(found: Any) -> bool:
            if isinstance(found, str):
                if bound_s is not None and (found_s := seconds_spelt_by(found)) is not None:
                    is_whole_day = ":" not in wanted
                    return compare(found_s - found_s % DAY_S if is_whole_day else found_s, bound_s)
                if isinstance(wanted, str):
                    return compare(found, wanted)
                found = spelt_by(found)
            return bound is not None and isinstance(found, int | float) and compare(found, bound)

        return meets

    return ready


def seconds_spelt_by(text: str) -> float | None:
    """The time that a text spells, in seconds since 1970. A date means its start, and no zone UTC."""
    if (found := _TIME.fullmatch(text)) is None:
        return None
    *date_and_time, seconds, zone_hours, zone_minutes = found.groups("0")
    zone_s = int(zone_hours) * 3600 + int(zone_minutes) * (-60 if zone_hours[0] == "-" else 60)
    return timegm((*map(int, date_and_time), 0)) + float(seconds) - zone_s


def _as_versions(compare: Callable[[Any, Any], bool]) -> Callable[[Any], Meets]:
    def ready(wanted: Any) -> Meets:
        bound = version_of(wanted)
        return lambda found: (version := version_of(found)) is not None and compare(version, bound)

    return ready


def _contains(wanted: Any) -> Meets:
    """Tests for a substring of a text, or for an element of a list."""
    is_equal = _in_either_form(_equals)(wanted)

    def meets(found: Any) -> bool:
        if isinstance(found, str):
            return isinstance(wanted, str) and wanted in found
        return isinstance(found, COLLECTION) and any(map(is_equal, found))

    return meets


def _not(ready: Callable[[Any], Meets]) -> Callable[[Any], Meets]:
    """Negates an operator, as `not_in` negates `in`. A list meets the negated condition only if none of its
    elements is excluded. A value of a type that cannot be compared never meets it, because that value might
    represent an excluded value."""

    def negated(wanted: Any) -> Meets:
        is_excluded = _in_either_form(ready)(wanted)

        def meets(found: Any) -> bool:
            if isinstance(found, PLAIN):
                return not is_excluded(found)
            return isinstance(found, COLLECTION) and all(
                isinstance(each, PLAIN | None) and not is_excluded(each) for each in found
            )

        return meets

    return negated


def spelt_by(text: str) -> float | None:
    """The number or boolean that a text spells, as in a URL or a form."""
    if found := _NUMBER.fullmatch(text):
        return float(text) if found[1] else int(text)
    return _BOOLEANS.get(text)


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
    "eq": _in_either_form(_equals),
    "ne": _not(_equals),
    "in": _in_either_form(_one_of),
    "not_in": _not(_one_of),
    "lt": _ordered(operator.lt),
    "le": _ordered(operator.le),
    "gt": _ordered(operator.gt),
    "ge": _ordered(operator.ge),
    "contains": _contains,
    "starts_with": lambda wanted: lambda found: isinstance(found, str) and found.startswith(wanted),
    "ends_with": lambda wanted: lambda found: isinstance(found, str) and found.endswith(wanted),
    **VERSIONS,
}
MET_BY_ABSENCE: Final = frozenset({"ne", "not_in", "version_ne"})
ORDERS: Final = frozenset({"lt", "le", "gt", "ge"})
BY_VALUE: Final = frozenset({"eq", "ne", "in", "not_in", "contains", *ORDERS})
AFFIXES: Final = frozenset({"starts_with", "ends_with"})
