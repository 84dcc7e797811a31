"""Converts the attributes that a program passes to values that the conditions of a target can compare."""

from __future__ import annotations

import logging
from datetime import UTC, date, datetime, time
from decimal import Decimal
from enum import Enum
from functools import lru_cache
from numbers import Integral, Real
from typing import Any, Final
from uuid import UUID

from kvstore.experiments.targeting import COLLECTION, MET_BY_ABSENCE, PLAIN, Condition, types_for

WARNED_MAX: Final = 1000
"""How many conditions and types are remembered, so that each is logged only once."""

log = logging.getLogger(__name__)


class Attributes:
    """Converts the attributes for one experiment, and logs those that a condition cannot compare."""

    def __init__(self, experiment: str) -> None:
        self._experiment = experiment
        self._types: dict[int, tuple[type, ...]] = {}
        """The `types_for` each condition, by its `id`: finding them takes long for a long list."""

    def convert(self, condition: Condition, given: Any) -> Any:
        if (types := self._types.get(id(condition))) is None:
            types = self._types[id(condition)] = types_for(condition)
        if not isinstance(given, COLLECTION):
            value = plain_value(given)
            strange = [] if isinstance(value, types) else [given]
        elif condition.operator != "contains" and condition.operator not in MET_BY_ABSENCE:
            value, strange = given, [given]
        elif set(map(type, given)).issubset(types):
            return given
        else:
            value = [plain_value(each) for each in given]
            strange = [each for each in value if not isinstance(each, (*types, type(None)))]
        if strange:
            found = type(strange[0]).__name__
            _warn_once(self._experiment, condition.attribute, condition.operator, found, types)
        return value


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
        # A float would round a long id.
        return int(given) if given == given.to_integral_value() else float(given)
    return float(given) if isinstance(given, Real) else given


@lru_cache(WARNED_MAX)
def _warn_once(experiment: str, attribute: str, operator: str, found: str, types: tuple[type, ...]) -> None:
    wanted = " or ".join(
        name for kind, name in ((str, "text"), (int, "a number or a boolean")) if kind in types
    )
    message = "%s: the condition `%s` on %s compares with %s, but got a value of the type %s"
    log.warning(message, experiment, operator, attribute, wanted, found)
