import pytest

from kvstore.backup.archive.moments import parse, spans_for, text_of
from kvstore.backup_format.change_files import GAP_MS_MAX, Span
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
        ("now", NOW),
        ("@1700000000", NOW - 123),
        ("@1700000000.123456789", NOW),
        ("2023-11-14t22:13:20z", NOW - 123),
        ("Tue Nov 14 22:13:20 UTC 2023", NOW - 123),
        ("Sat Nov  4 10:13:20 PM GMT 2023", NOW - 123 - 864_000_000),
        ("Wed Nov 15 01:13:20 +03 2023", NOW - 123),
        ("Tue 14 Nov 2023 10:13:20 PM UTC", NOW - 123),
        ("Tue, 14 Nov 2023 23:13:20 +0100", NOW - 123),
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
        "1700000000",
        "@1700000000123",
        "Tue Nov 14 22:13:20 CST 2023",
        "Tue Nov 14 22:13:20 2023",
        "Mon Nov 14 22:13:20 UTC 2023",
        " ago",
        "-5m ago",
        "nans ago",
        "1e30h ago",
        "0001-01-01T00:00+09:00",
    ],
)
def test_malformed_times_are_refused(text):
    with pytest.raises(InvalidArgument):
        parse(text, NOW)


def test_a_cut_stands_for_the_time_just_after_it_and_no_longer():
    spans = [Span(0, 5), Span(NOW, NOW)]
    assert spans_for(spans, 5 + GAP_MS_MAX) == [0]
    with pytest.raises(NotFound, match="in a gap"):
        spans_for(spans, 6 + GAP_MS_MAX)
