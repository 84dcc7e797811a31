"""The end of a request's body is found however its bytes are split, and nothing leaks into the next
request."""

import json

import pytest

from kvstore.base.http.body import Body, ChunkedBody, SizedBody
from kvstore.base.http.messages import Request, Response
from kvstore.errors import InvalidArgument
from tests.support.http_socket import HOST, Wire, bodies_of, get, put, splits, status_of

CHUNKED = b"PUT /a HTTP/1.1\r\n" + HOST + b"Transfer-Encoding: chunked\r\n\r\n"


def fed(body: Body, pieces: tuple[bytes, ...]) -> tuple[bytes, bytes]:
    """Returns the body, and the bytes that are left for the next request."""
    rest = b""
    for piece in pieces:
        taken = 0 if body.is_complete else body.feed(piece, 0)
        rest += piece[taken:]
    assert body.is_complete
    return body.content(), rest


def test_a_chunked_body_ends_at_the_same_byte_however_it_is_split() -> None:
    sent = b"3\r\nabc\r\nA;note=x\r\n0123456789\r\n0\r\nX-Sum: 1\r\nHost: y\r\n\r\nGET /"
    for pieces in splits(sent):
        assert fed(ChunkedBody(), pieces) == (b"abc0123456789", b"GET /")


def test_a_sized_body_ends_at_the_same_byte_however_it_is_split() -> None:
    for pieces in splits(b"0123456789GET /"):
        assert fed(SizedBody(10), pieces) == (b"0123456789", b"GET /")


def test_a_sized_body_of_long_and_short_pieces_keeps_their_order() -> None:
    pieces = (b"a", b"b" * 5000, b"c", b"d", b"e" * 5000, b"f" * 5000)
    assert fed(SizedBody(15_000), pieces) == (b"".join(pieces)[:-3], b"fff")


@pytest.mark.parametrize(
    "sent",
    [
        b"0\r\nno field\r\n\r\n",
        b"0\r\nX: a\n\r\n",
        b"0\r\n X: folded\r\n\r\n",
        b"0\r\nX : a\r\n\r\n",
        b"0\n\r\n",
        b"3\r\nabcd\r\n0\r\n\r\n",
        b"3 \r\nabc\r\n0\r\n\r\n",
        b"-3\r\nabc\r\n0\r\n\r\n",
        b"\r\n0\r\n\r\n",
        b"0\r\n" + b"X: a\r\n" * 2000 + b"\r\n",
        b"0\r\nX: " + b"a" * 9000,
    ],
)
def test_chunks_that_another_server_could_read_differently_are_refused(sent: bytes) -> None:
    with pytest.raises(InvalidArgument, match="malformed HTTP request"):
        ChunkedBody().feed(sent, 0)


async def test_a_trailer_field_is_no_header_of_the_next_request() -> None:
    """However the bytes are split. Behind a proxy, the next request may come from another user."""
    seen: list[Request] = []

    def keep(request: Request) -> None:
        seen.append(request)
        request.respond(Response(200))

    trailers = b"Content-Encoding: gzip\r\nHost: y\r\nIdempotency-Key: stolen\r\n"
    sent = CHUNKED + b"1\r\nx\r\n0\r\n" + trailers + b"\r\n" + put(b"mine", target="/b") + get("/c")
    for pieces in splits(sent):
        seen.clear()
        Wire(keep).send(*pieces)
        assert [(each.target, each.body) for each in seen] == [("/a", b"x"), ("/b", b"mine"), ("/c", b"")]
        assert [sorted(each.headers) for each in seen[1:]] == [["Content-Length", "Host"], ["Host"]]


async def test_pipelined_requests_with_all_kinds_of_bodies_are_distinguished_however_they_are_split() -> None:
    upgrade = b"Connection: Upgrade, HTTP2-Settings\r\nUpgrade: h2c\r\nHTTP2-Settings: AAMAAABk\r\n"
    sent = (
        put(b"one\r\n\r\n")
        + CHUNKED
        + b"3\r\ntwo\r\n0\r\n\r\n\r\n"
        + put(b"three", upgrade)
        + get("/4", upgrade)
    )
    for pieces in splits(sent):
        answers = bodies_of(Wire().send(*pieces))
        assert [json.loads(each)["body"] for each in answers] == ["one\r\n\r\n", "two", "three", ""]


@pytest.mark.parametrize(
    ("coding", "status"),
    [
        (b"Transfer-Encoding: gzip, chunked", 501),
        (b"Transfer-Encoding: GZIP,CHUNKED", 501),
        (b"Transfer-Encoding: gzip", 400),
        (b"Transfer-Encoding: identity", 400),
        (b"Transfer-Encoding:", 400),
        (b"Transfer-Encoding: Chunked", 200),
        (b"Transfer-Encoding: chunked\r\nContent-Encoding: x-gzip", 415),
        (b"Transfer-Encoding: chunked\r\nContent-Encoding: Identity", 200),
    ],
)
async def test_a_body_in_another_transfer_coding_than_chunked_is_refused(coding: bytes, status: int) -> None:
    sent = b"PUT / HTTP/1.1\r\n" + HOST + coding + b"\r\n\r\n3\r\nabc\r\n0\r\n\r\n"
    answer = Wire().send(sent)
    assert status_of(answer) == status
    if status == 200:
        assert json.loads(bodies_of(answer)[0])["body"] == "abc"


@pytest.mark.parametrize(
    "coding", [b"gzip", b"x-gzip", b"GZip", b"deflate", b"br", b"zstd", b"identity, gzip", b"aes"]
)
async def test_an_encoded_body_is_refused_with_what_is_accepted(coding: bytes) -> None:
    answer = Wire().send(put(b"\x1f\x8b", b"Content-Encoding: " + coding + b"\r\n"))
    assert status_of(answer) == 415
    assert b"Accept-Encoding: identity\r\n" in answer


async def test_http_1_0_has_no_chunks() -> None:
    answer = Wire().send(CHUNKED.replace(b"HTTP/1.1", b"HTTP/1.0") + b"0\r\n\r\n")
    assert status_of(answer) == 400
