"""The times that an archive can restore, and how people write them. All are Unix times in milliseconds."""

import re
from collections.abc import Sequence
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from typing import Final

from kvstore.backup_format.change_files import Span
from kvstore.errors import InvalidArgument, NotFound
from kvstore.units import seconds_of

_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)
_MS: Final = timedelta(milliseconds=1)
_OF_DATE: Final = (
    "%a %b %d %H:%M:%S %z %Y",
    "%a %b %d %I:%M:%S %p %z %Y",
    "%a %d %b %H:%M:%S %z %Y",
    "%a %d %b %Y %H:%M:%S %z",
    "%a %d %b %Y %I:%M:%S %p %z",
)
"""The formats that `date` prints in English locales, and the format of `date -R`."""


def spans_for(spans: Sequence[Span], time_ms: int) -> list[int]:
    """Returns the indexes of the spans that can restore this time: several only if a clock has stepped back.

    Raises NotFound, which names the nearest moments."""
    if within := [index for index, span in enumerate(spans) if span.first_ms <= time_ms <= span.last_ms]:
        return within
    before = max(((span.last_ms, i) for i, span in enumerate(spans) if span.last_ms < time_ms), default=None)
    after_ms = min((span.first_ms for span in spans if span.first_ms > time_ms), default=None)
    asked = text_of(time_ms)
    if before is None:
        assert after_ms is not None, "there is a span"
        raise NotFound(f"{asked} is before the first moment that can be restored, {text_of(after_ms)}")
    before_ms, index = before
    if spans[index].goes_on_at(time_ms):
        return [index]
    if after_ms is None:
        raise NotFound(f"{asked} is after the last moment that can be restored, {text_of(before_ms)}")
    raise NotFound(
        f"{asked} is in a gap: the nearest moments are {text_of(before_ms)} and {text_of(after_ms)}"
    )


def parse(text: str, now_ms: int) -> int:
    """Reads a time with its zone, in ISO 8601 or as `date` prints it; Unix seconds after an @; "now"; or
    one like "10m ago". Raises InvalidArgument."""
    words = text.strip()
    if words == "now":
        return now_ms
    if unix := re.fullmatch(r"@([0-9]{1,10})(?:\.([0-9]+))?", words):
        return int(unix[1] + (unix[2] or "").ljust(3, "0")[:3])
    with suppress(ValueError, OverflowError):
        if words.endswith(" ago"):
            seconds = seconds_of(length := words.removesuffix(" ago").strip())
            # Require a unit: a bare number would count as seconds, but "10 ago" more likely means minutes.
            if seconds is not None and length[-1].isalpha() and 0 <= seconds * 1000 <= now_ms:
                return now_ms - round(seconds * 1000)
        elif words[:1].isalpha():
            return ms_of(_printed_by_date(words))
        else:
            found = datetime.fromisoformat(re.sub(r" UTC\Z", "Z", words.upper()))
            if found.tzinfo is None:
                raise InvalidArgument(f"{words!r} has no time zone: add Z for UTC, or an offset like +01:00")
            return ms_of(found.astimezone(UTC))
    raise InvalidArgument(
        f'expected a time like 2026-03-01T14:05:00Z, @1772373900 or "10m ago", got {text[:40]!r}'
    )


def _printed_by_date(words: str) -> datetime:
    """Parses the output of `date`. Raises InvalidArgument for an ambiguous zone like CST, and ValueError for
    any other text that it cannot parse."""
    text = re.sub(r"\b(UTC|GMT)\b", "+0000", words.replace(",", "", 1))
    text = re.sub(r" ([+-][0-9]{2})\b", r" \g<1>00", text)
    for form in _OF_DATE:
        with suppress(ValueError):
            found = datetime.strptime(text, form)  # noqa: DTZ007 - each form has a zone
            if found.strftime("%a").lower() == text[:3].lower():
                return found
    if zone := re.search(r":[0-9]{2}(?: [AP]M)? ([A-Z]{3,5})\b", text):
        raise InvalidArgument(f"the zone {zone[1]} may be ambiguous: give its offset, as `date -R` does")
    raise ValueError(words)


def ms_of(time: datetime) -> int:
    return (time - _EPOCH) // _MS


def text_of(time_ms: int) -> str:
    """Formats a time in ISO 8601, such that `parse` returns exactly the same time."""
    return (_EPOCH + time_ms * _MS).isoformat(timespec="milliseconds").replace("+00:00", "Z")
