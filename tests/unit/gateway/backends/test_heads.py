"""The heads of backend responses: which fields are parsed, forwarded or refused."""

import pytest

from kvstore.errors import InvalidArgument
from kvstore.gateway.backends.heads import read_head


def head(*lines: str, first: str = "HTTP/1.1 200 OK"):
    return read_head("".join(f"{line}\r\n" for line in (first, *lines, "")).encode("latin-1") + b"body")


def test_fields_that_pass_and_those_between_neighbours():
    found = head(
        "Content-Type: a",
        "connection: Close, X-Private",
        "X-Private: 1",
        "KEEP-ALIVE: timeout=5",
        "Set-Cookie: a=1; b",
        "Set-Cookie: c",
        "Date: today",
        "X-Request-Id: theirs",
        "Content-Length:  4 ",
        "Empty:",
    )
    passed = b"Content-Type: a\r\nSet-Cookie: a=1; b\r\nSet-Cookie: c\r\nDate: today\r\nEmpty:\r\n"
    assert found.lines == passed
    assert (found.code, found.length, found.is_last, found.is_dated) == (200, 4, True, True)
    assert head().lines == b""


@pytest.mark.parametrize(
    ("first", "connection", "is_last"),
    [
        ("HTTP/1.1 200 OK", "", False),
        ("HTTP/1.1 200 OK", "close", True),
        ("HTTP/1.0 200 OK", "", True),
        ("HTTP/1.0 200 OK", "keep-alive", False),
    ],
)
def test_connection_is_kept_or_not(first, connection, is_last):
    assert head(f"Connection: {connection}", first=first).is_last == is_last


@pytest.mark.parametrize(
    ("first", "status_line"),
    [
        ("HTTP/1.0 404 Not Here", b"HTTP/1.1 404 Not Here\r\n"),
        ("HTTP/1.1 200", b"HTTP/1.1 200 \r\n"),
        ("HTTP/1.1 299 \xe9", b"HTTP/1.1 299 \xe9\r\n"),
    ],
)
def test_status_line_is_ours(first, status_line):
    assert head(first=first).status_line == status_line


def test_head_that_is_not_whole_is_waited_for():
    whole = b"HTTP/1.1 200 OK\r\nA: b\r\nContent-Length: 0\r\n\r\n"
    for length in range(len(whole)):
        assert read_head(whole[:length]) is None
    assert read_head(whole + b"x").end == len(whole)


@pytest.mark.parametrize(
    "lines",
    [
        ["Content-Length: 1", "Content-Length: 2"],
        ["Content-Length: 1, 1"],
        ["Content-Length: -1"],
        ["Content-Length: 0x1"],
        ["Content-Length:"],
        ["Content-Length: 1", "Transfer-Encoding: chunked"],
        ["Transfer-Encoding: gzip, chunked"],
        ["Transfer-Encoding: chunked", "Transfer-Encoding: chunked"],
        ["Transfer-Encoding: identity"],
        ["A: b", " folded"],
        ["A : b"],
        ["A: b\nC: d"],
        ["A: b\rC: d"],
        ["A: b\0"],
        [": b"],
        ["no colon"],
    ],
)
def test_ambiguous_heads_are_refused(lines):
    with pytest.raises(InvalidArgument):
        head(*lines)


@pytest.mark.parametrize(
    "data", [b"HTTP/2 200 OK\r\n\r\n", b"hello", b"HTTP/1.1 200 OK\n\n", b"HTTP/1.1 20 OK\r\n\r\n"]
)
def test_what_is_not_http_is_refused_at_once(data):
    with pytest.raises(InvalidArgument):
        read_head(data)
