"""The fast path for heads with known fields gives the same result as the parser."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvstore.base.http.known_heads import COUNT_MAX, KnownHeads, feed
from kvstore.base.http.parser import request_parser

FIELDS = [
    b"Host: x\r\n\r\n",
    b"Host: x\r\nContent-Length: 3\r\nAuthorization: Bearer a\r\n\r\n",
    b"Host: x\r\nTransfer-Encoding: chunked\r\n\r\n",
    b"Host: x\r\nConnection: close\r\n\r\n",
    b"Host: x\r\nConnection: upgrade\r\nUpgrade: h2c\r\n\r\n",
    b"Host: x\r\nContent-Length: 1\r\nContent-Length: 2\r\n\r\n",
    b"Host: x\r\n",
    b"\r\n",
]


def outcome(parse, piece: bytes, target_bytes_max: int = 8192):
    try:
        head = parse(request_parser(target_bytes_max, 8000, 100), piece)
    except Exception as error:  # noqa: BLE001
        return type(error)
    return head and (
        head.method,
        head.path,
        head.version,
        head.should_close,
        head.upgrade,
        dict(head.headers),
    )


@pytest.mark.slow
@given(
    st.sampled_from([b"GET", b"PUT", b"POST", b"DELETE", b"HEAD", b"get", b"CONNECT"]),
    st.text("/a%?&=:@+,.~-_ #\t\r\n\x7fé", max_size=8),
    st.sampled_from([b"HTTP/1.1", b"HTTP/1.0", b"HTTP/1.11"]),
    st.sampled_from(FIELDS),
)
def test_a_known_head_is_read_like_a_new_one(method, target, version, fields) -> None:
    known = KnownHeads(8192)
    outcome(known.parse, b"GET / HTTP/1.1\r\n" + fields)
    piece = b"%b /%b %b\r\n%b" % (method, target.encode(), version, fields)
    assert outcome(known.parse, piece) == outcome(feed, piece)


def test_known_fields_need_no_parser() -> None:
    known = KnownHeads(8192)
    outcome(known.parse, b"GET /a HTTP/1.1\r\n" + FIELDS[1])
    head = known.parse(None, b"PUT /b?c=1 HTTP/1.1\r\n" + FIELDS[1])
    assert (head.method, head.path, head.headers["content-length"]) == ("PUT", "/b?c=1", "3")


@pytest.mark.parametrize("limit", [40, 2000])
def test_the_limit_on_targets_holds_for_known_fields_too(limit: int) -> None:
    known = KnownHeads(limit)
    outcome(known.parse, b"GET / HTTP/1.1\r\n" + FIELDS[0], limit)
    refusal = outcome(known.parse, b"GET /%b HTTP/1.1\r\n%b" % (b"a" * 2 * limit, FIELDS[0]), limit)
    assert refusal.__name__ == "LineTooLong"


def test_ever_new_fields_take_bounded_memory() -> None:
    known = KnownHeads(8192)
    for number in range(3 * COUNT_MAX):
        outcome(known.parse, b"GET / HTTP/1.1\r\nHost: %d\r\n\r\n" % number)
    assert 0 < len(known._fields) <= COUNT_MAX
