import contextlib
import re

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvstore import units
from kvstore.client import arguments
from kvstore.errors import InvalidArgument


@pytest.mark.parametrize(
    ("text", "ms"),
    [("750ms", 750), ("30s", 30_000), ("1m", 60_000), ("2h", 7_200_000), ("5", 5000), ("0.5", 500)]
    + [("1.5m", 90_000), ("7d", 604_800_000), ("1h30m", 5_400_000), ("1 day 2 min", 86_520_000)],
)
def test_a_duration_means_the_same_to_every_parser(text: str, ms: int) -> None:
    assert units.duration_ms(text, "it", 0, 10**9) == ms
    assert units.period_ms_of(text) == ms
    assert units.seconds_of(text) == arguments.seconds(text, "it") == ms / 1000
    assert re.fullmatch(units.DURATION_PATTERN, text)


def test_a_duration_is_never_rounded_to_zero() -> None:
    assert units.duration_ms("0.0001s", "it", 0, 1000) == 1


@pytest.mark.parametrize(("text", "seconds"), [(".5s", 0.5), ("1e3", 1000), ("+1_0s", 10)])
def test_the_command_line_accepts_any_float(text: str, seconds: float) -> None:
    assert units.seconds_of(text) == seconds
    with pytest.raises(InvalidArgument, match="ttl must be a duration like"):
        units.duration_ms(text, "ttl", 0, 10**9)


@pytest.mark.parametrize("text", ["", " ", "soon", "1w", "1.5.s", "1h30", "1s1m", "1m1m", "5 5ms"])
def test_malformed_text_is_none(text: str) -> None:
    assert units.seconds_of(text) is units.period_ms_of(text) is units.bytes_of(text) is None


@pytest.mark.slow
@given(st.text() | st.text("0123456789.mshdBKi -e"))
def test_parsers_raise_nothing_but_invalid_argument(text: str) -> None:
    units.seconds_of(text), units.period_ms_of(text), units.bytes_of(text)
    with contextlib.suppress(InvalidArgument):
        assert 1 <= units.duration_ms(text, "it", 1, 1000) <= 1000


@pytest.mark.parametrize("text", ["1025B", "3KiB", "64MiB", "2048GiB"])
def test_a_size_is_written_as_it_is_read(text: str) -> None:
    assert units.with_unit(units.bytes_of(text), units.UNIT_BYTES) == text
