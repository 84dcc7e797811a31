"""Durations and sizes as text: a number followed by a unit, like "750ms" or "64MiB".

A duration without a unit is in seconds, and a size without a unit is in bytes. `milliseconds_of` reads the
durations that are accepted everywhere: "7d", "1h30m", "2 hours". The command line also accepts other
spellings of the number (`seconds_of`), and the period of a rate limit may be a unit without a number
(`period_ms_of`).
"""

import math
import re
from collections.abc import Mapping
from typing import Final

from kvstore.errors import InvalidArgument

_NUMBER: Final = r"[0-9]{1,15}(?:\.[0-9]{1,9})?"
DURATION_PATTERN: Final = rf"(?:{_NUMBER} ?[a-z]+ ?){{0,4}}{_NUMBER}(?: ?[a-z]+)?"
"""The form of a duration, for schemas."""
_TERM: Final = re.compile(rf"({_NUMBER}) ?([a-z]*)", re.ASCII)
_SIZE: Final = re.compile(r"([0-9]{1,15}) ?(B|KiB|MiB|GiB)?", re.ASCII)

UNIT_MS: Final = {"ms": 1, "s": 1000, "m": 60_000, "h": 3_600_000}
"""The units that are used to format durations."""
UNIT_BYTES: Final = {"B": 1, "KiB": 1 << 10, "MiB": 1 << 20, "GiB": 1 << 30}
_READ_UNIT_MS: Final = {
    **UNIT_MS,
    **dict.fromkeys(("millisecond", "milliseconds"), UNIT_MS["ms"]),
    **dict.fromkeys(("sec", "second", "seconds"), UNIT_MS["s"]),
    **dict.fromkeys(("min", "minute", "minutes"), UNIT_MS["m"]),
    **dict.fromkeys(("hour", "hours"), UNIT_MS["h"]),
    **dict.fromkeys(("d", "day", "days"), 24 * UNIT_MS["h"]),
}


def milliseconds_of(text: str) -> float | None:
    """Parses a duration: a number of seconds, or numbers with units from largest to smallest, like "1h30m".
    None if malformed."""
    total_ms, at, last_unit_ms = 0.0, 0, math.inf
    while match := _TERM.match(text, at):
        unit_ms = _READ_UNIT_MS.get(match[2] if at else match[2] or "s")
        if unit_ms is None or unit_ms >= last_unit_ms:
            break
        total_ms += float(match[1]) * unit_ms
        at, last_unit_ms = match.end(), unit_ms
        if at == len(text):
            return total_ms
        if not match[2]:
            break
        at += text[at] == " "
    return None


def duration_ms(text: str, where: str, low_ms: int, high_ms: int) -> int:
    """Parses a duration, rounding up. Raises InvalidArgument, which names the input as `where`."""
    found_ms = milliseconds_of(text)
    if found_ms is None:
        raise InvalidArgument(f'{where} must be a duration like "750ms", "30s" or "1m", got {text[:40]!r}')
    number = math.ceil(found_ms)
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
        found_ms = milliseconds_of(text)
        return None if found_ms is None else found_ms / 1000


def period_ms_of(text: str) -> int | None:
    """Parses the period of a rate limit, like "10s", "2 hours" or just "minute". None if malformed."""
    words = " ".join(text.lower().split())
    found_ms = _READ_UNIT_MS.get(words) or milliseconds_of(words)
    return None if found_ms is None else round(found_ms)


def bytes_of(text: str) -> int | None:
    """Parses a size like "64MiB". None if malformed."""
    match = _SIZE.fullmatch(text)
    return None if match is None else int(match[1]) * UNIT_BYTES[match[2] or "B"]


def with_unit(count: int, units: Mapping[str, int]) -> str:
    """Formats `count` in the largest of `units` (`UNIT_MS` or `UNIT_BYTES`) that divides it evenly."""
    unit = next(unit for unit in reversed(list(units)) if count % units[unit] == 0)
    return f"{count // units[unit]}{unit}"
