import pytest

from kvstore.backup.change_files import GAP_MS_MAX, Span
from kvstore.cli.backup.moments import parse, spans_for, text_of
from kvstore.errors import InvalidArgument, NotFound

NOW = 1_700_000_000_123


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        (text_of(NOW), NOW),
        ("2023-11-14 23:13:20+01:00", NOW - 123),
        ("2023-11-14 22:13:20 UTC", NOW - 123),
        ("10m ago", NOW - 600_000),
        ("0s ago", NOW),
    ],
)
def test_times_are_read(text, expected):
    assert parse(text, NOW) == expected


@pytest.mark.parametrize(
    "text",
    [
        "",
        "14:05",
        "2023-11-14",
        "10 ago",
        " ago",
        "-5m ago",
        "nans ago",
        "1e30h ago",
        "0001-01-01T00:00+09:00",
    ],
)
def test_other_texts_are_refused(text):
    with pytest.raises(InvalidArgument):
        parse(text, NOW)


def test_a_cut_stands_for_the_time_just_after_it_and_no_longer():
    spans = [Span(0, 5), Span(NOW, NOW)]
    assert spans_for(spans, 5 + GAP_MS_MAX) == [0]
    with pytest.raises(NotFound, match="in a gap"):
        spans_for(spans, 6 + GAP_MS_MAX)
