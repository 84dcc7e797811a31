"""Converts the attributes that a program passes to values that the conditions of a target can compare."""

import logging
import re
from contextlib import suppress
from datetime import UTC, date, datetime, time
from decimal import Decimal
from enum import Enum
from functools import lru_cache
from numbers import Integral, Real
from typing import Any, Final
from uuid import UUID

from kvstore.rules.experiments.targeting import (
    BY_VALUE,
    COLLECTION,
    MET_BY_ABSENCE,
    ORDERS,
    PLAIN,
    Condition,
    spelt_by,
    types_for,
)

WARNED_MAX: Final = 1000
"""How many conditions and types are remembered, so that each is logged only once."""
_DATE: Final = re.compile(r"\d{4}-\d\d-\d\d(?P<time>[Tt ].+)?")
_UUID: Final = re.compile(r"(urn:uuid:)?\{?[0-9a-f]{8}(-?[0-9a-f]{4}){4}[0-9a-f]{8}\}?", re.IGNORECASE)

log = logging.getLogger("kvstore.apps.attributes")


class Attributes:
    """Converts the attributes for one experiment, and logs those that a condition cannot compare."""

    def __init__(self, experiment: str) -> None:
        self._experiment = experiment
        self._types: dict[int, tuple[type, ...]] = {}
        """Caches `types_for` by the `id` of each condition, because it is slow for a long list."""
        self._written: dict[int, dict[Any, str]] = {}
        """Caches `_written_in` by the `id` of each condition."""

    def convert(self, condition: Condition, given: Any) -> Any:
        if (types := self._types.get(id(condition))) is None:
            types = self._types[id(condition)] = types_for(condition)
        if not isinstance(given, COLLECTION):
            value = self._value_for(condition, given)
            strange = [] if _is_comparable(value, types) else [given]
        elif condition.operator != "contains" and condition.operator not in MET_BY_ABSENCE:
            value, strange = given, [given]
        elif set(map(type, given)).issubset(types):
            return given
        else:
            value = [self._value_for(condition, each) for each in given]
            strange = [each for each in value if each is not None and not _is_comparable(each, types)]
        if strange:
            found = type(strange[0]).__name__
            _warn_once(self._experiment, condition.attribute, condition.operator, found, types)
        return value

    def _value_for(self, condition: Condition, given: Any) -> Any:
        """Convert a value for the condition. Conditions compare text, but a date or UUID has many spellings.
        So a value that equals the condition's is converted to the condition's own spelling. Any other value
        becomes a text that sorts correctly before or after the condition's."""
        if not isinstance(given, date | UUID) or condition.operator not in BY_VALUE:
            return plain_value(given)
        if (written := self._written.get(id(condition))) is None:
            written = self._written[id(condition)] = _written_in(condition)
        values: tuple[Any, ...] = (given.int,) if isinstance(given, UUID) else _moment_and_day(given)
        for value in values:
            if value in written:
                return written[value]
        if condition.operator in ORDERS:
            for bound, text in written.items():
                for value in values:
                    if type(value) is type(bound):
                        return "" if value < bound else f"{text}+"
        return plain_value(given)


def _is_comparable(value: Any, types: tuple[type, ...]) -> bool:
    return isinstance(value, types) or (isinstance(value, str) and spelt_by(value) is not None)


def _written_in(condition: Condition) -> dict[Any, str]:
    """Parse those of the condition's texts that are dates, times or UUIDs, and map each parsed value to its
    text. A UUID is kept as an int, which the garbage collector need not scan."""
    found: dict[Any, str] = {}
    for text in condition.wanted if isinstance(condition.wanted, list) else [condition.wanted]:
        if not isinstance(text, str):
            continue
        if _UUID.fullmatch(text):
            found[UUID(text.lower()).int] = text
        elif match := _DATE.fullmatch(text):
            with suppress(ValueError, OverflowError):
                parsed = datetime.fromisoformat(text.upper())
                found[_moment_and_day(parsed)[0] if match["time"] else parsed.date()] = text
    return found


def _moment_and_day(given: date) -> tuple[Any, ...]:
    """Return the value as a moment and as a day, both in UTC. A value without a zone is taken as UTC, and a
    day as its start."""
    moment = given if isinstance(given, datetime) else datetime.combine(given, time())
    if moment.utcoffset() is not None:
        moment = moment.astimezone(UTC)
    # Build plain dates, even if `given` is of a subclass like pandas' or pendulum's.
    day = date(moment.year, moment.month, moment.day)
    return datetime.combine(day, moment.time()), day


def plain_value(given: Any) -> Any:
    """The text or number that stands for `given` in a document, or else `given` itself."""
    if isinstance(given, Enum):
        return plain_value(given.value)
    if isinstance(given, PLAIN):
        return given
    if isinstance(given, UUID):
        return str(given)
    if isinstance(given, datetime) and given.utcoffset() is not None:
        return given.astimezone(UTC).isoformat().replace("+00:00", "Z")
    if isinstance(given, date | time):
        return given.isoformat()
    if isinstance(given, Integral):
        return int(given)
    if isinstance(given, Decimal) and given.is_finite():
        # Keep a whole number as an int, because a float would round a long id.
        return int(given) if given == given.to_integral_value() else float(given)
    return float(given) if isinstance(given, Real) else given


@lru_cache(WARNED_MAX)
def _warn_once(experiment: str, attribute: str, operator: str, found: str, types: tuple[type, ...]) -> None:
    wanted = " or ".join(
        name for kind, name in ((str, "text"), (int, "a number or a boolean")) if kind in types
    )
    message = "%s: the condition `%s` on %s compares with %s, but got a value of the type %s"
    log.warning(message, experiment, operator, attribute, wanted, found)
