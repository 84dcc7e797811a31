"""The times that an archive can restore, and how people write them. All are Unix times in milliseconds."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from typing import Final

from kvstore.backup.change_files import Span
from kvstore.errors import InvalidArgument, NotFound
from kvstore.units import seconds_of

_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)
_MS: Final = timedelta(milliseconds=1)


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
    """Reads a time in ISO 8601 with its zone, or one like "10m ago". Raises InvalidArgument."""
    words = text.strip()
    with suppress(ValueError, OverflowError):
        if words.endswith(" ago"):
            seconds = seconds_of(length := words.removesuffix(" ago").strip())
            # A bare number would be seconds, and "10 ago" more likely means minutes.
            if seconds is not None and length[-1].isalpha() and 0 <= seconds * 1000 <= now_ms:
                return now_ms - round(seconds * 1000)
        else:
            found = datetime.fromisoformat(words.removesuffix(" UTC") + "Z" * words.endswith(" UTC"))
            if found.tzinfo is None:
                raise InvalidArgument(f"{words!r} has no time zone: add Z for UTC, or an offset like +01:00")
            return ms_of(found.astimezone(UTC))
    raise InvalidArgument(f'expected a time like 2026-03-01T14:05:00Z or "10m ago", got {text[:40]!r}')


def ms_of(time: datetime) -> int:
    return (time - _EPOCH) // _MS


def text_of(time_ms: int) -> str:
    """`parse` reads the text back exactly."""
    return (_EPOCH + time_ms * _MS).isoformat(timespec="milliseconds").replace("+00:00", "Z")
