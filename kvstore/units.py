"""Durations and sizes as text: a number followed by a unit, like "750ms" or "64MiB".

A duration without a unit is in seconds, and a size without a unit is in bytes. `DURATION` is the form that is
accepted everywhere. The command line also accepts other spellings of the number (`seconds_of`), and the
period of a rate limit other spellings of the unit (`period_ms_of`).
"""

from __future__ import annotations

import math
import re
from collections.abc import Mapping
from typing import Final

from kvstore.errors import InvalidArgument

DURATION: Final = re.compile(r"([0-9]{1,15}(?:\.[0-9]{1,9})?)(ms|s|m|h)?", re.ASCII)
_PERIOD: Final = re.compile(r"([0-9]{1,12}(?:\.[0-9]{1,6})?)?\s*([a-z]*)", re.ASCII)
_SIZE: Final = re.compile(r"([0-9]{1,15}) ?(B|KiB|MiB|GiB)?", re.ASCII)

UNIT_MS: Final = {"ms": 1, "s": 1000, "m": 60_000, "h": 3_600_000}
UNIT_BYTES: Final = {"B": 1, "KiB": 1 << 10, "MiB": 1 << 20, "GiB": 1 << 30}
_PERIOD_UNIT_MS: Final = {
    **UNIT_MS,
    **dict.fromkeys(("millisecond", "milliseconds"), UNIT_MS["ms"]),
    **dict.fromkeys(("sec", "second", "seconds"), UNIT_MS["s"]),
    **dict.fromkeys(("min", "minute", "minutes"), UNIT_MS["m"]),
    **dict.fromkeys(("hour", "hours"), UNIT_MS["h"]),
    **dict.fromkeys(("d", "day", "days"), 24 * UNIT_MS["h"]),
}


def duration_ms(text: str, where: str, low_ms: int, high_ms: int) -> int:
    """Parses a `DURATION`, rounding up. Raises InvalidArgument, which names the input as `where`."""
    match = DURATION.fullmatch(text)
    if match is None:
        raise InvalidArgument(f'{where} must be a duration like "750ms", "30s" or "1m", got {text[:40]!r}')
    number = math.ceil(float(match[1]) * UNIT_MS[match[2] or "s"])
    if not low_ms <= number <= high_ms:
        raise InvalidArgument(f"{where} must be from {low_ms}ms to {high_ms}ms, got {text[:40]!r}")
    return number


def seconds_of(text: str | None) -> float | None:
    """Parses a duration whose number may be any float, like ".5s" or "1e3". None if missing or malformed."""
    if not text:
        return None
    unit = "ms" if text.endswith("ms") else text[-1] if text[-1] in UNIT_MS else ""
    try:
        return float(text.removesuffix(unit)) * (UNIT_MS[unit or "s"] / 1000)
    except ValueError:
        return None


def period_ms_of(text: str) -> int | None:
    """Parses the period of a rate limit, like "10s", "2 hours" or just "minute". None if malformed."""
    match = _PERIOD.fullmatch(text.strip().lower())
    if match is None or not match[0] or (unit_ms := _PERIOD_UNIT_MS.get(match[2] or "s")) is None:
        return None
    return round(float(match[1] or 1) * unit_ms)


def bytes_of(text: str) -> int | None:
    """Parses a size like "64MiB". None if malformed."""
    match = _SIZE.fullmatch(text)
    return None if match is None else int(match[1]) * UNIT_BYTES[match[2] or "B"]


def with_unit(count: int, units: Mapping[str, int]) -> str:
    """Formats `count` in the largest of `units` (`UNIT_MS` or `UNIT_BYTES`) that divides it evenly."""
    unit = next(unit for unit in reversed(list(units)) if count % units[unit] == 0)
    return f"{count // units[unit]}{unit}"
