"""Gives several incrs of one key in a transaction the effect that they would have one after the other.

An incr is given by the `fields` of its operation.
"""

import re
from typing import Any

from kvstore.client.arguments import INT64_MAX, INT64_MIN
from kvstore.errors import NotANumber, OutOfRange, out_of_range

type Incr = dict[str, Any]


def added(value: bytes, *incrs: Incr) -> bytes:
    """Return what the incrs make of `value`. Raises NotANumber or OutOfRange."""
    if not re.fullmatch(rb"0|-?[1-9][0-9]{0,18}", value) or not INT64_MIN <= int(value) <= INT64_MAX:
        raise NotANumber("the value is not a decimal integer of 64 bits")
    total = int(value)
    for incr in incrs:
        low, high = _bounds_of(incr)
        if not low <= total + incr["by"] <= high:
            raise out_of_range(total, incr["by"], incr.get("min"), incr.get("max"))
        total += incr["by"]
    return b"%d" % total


def joined(first: Incr, second: Incr) -> Incr:
    """Return one incr that fails exactly if one of the two would. Only the first can create the key, so only
    its TTL counts. Raises OutOfRange if no value passes both."""
    (first_low, first_high), (low, high), by = _bounds_of(first), _bounds_of(second), second["by"]
    low, high, total = max(low, first_low + by), min(high, first_high + by), first["by"] + by
    if low > high or not INT64_MIN <= total <= INT64_MAX:
        raise OutOfRange("no value stays within the bounds of all incrs of the transaction")
    return {**first, "by": total, "min": low, "max": high}


def _bounds_of(incr: Incr) -> tuple[int, int]:
    return incr.get("min", INT64_MIN), incr.get("max", INT64_MAX)
