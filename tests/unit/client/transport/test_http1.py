import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from kvstore.client.transport.exchange import Request
from kvstore.client.transport.http1 import HEAD_BYTES_MAX, ChunkDecoder, Response, encode


@pytest.mark.slow
@settings(max_examples=100, deadline=None)
@given(st.lists(st.binary(min_size=1, max_size=40), max_size=6), st.integers(1, 50))
def test_chunks_come_out_as_they_were_put_in_however_they_are_cut(pieces: list[bytes], step: int) -> None:
    framed = b"".join(b"%x\r\n%b\r\n" % (len(piece), piece) for piece in pieces) + b"0\r\n\r\n"
    chunks, found = ChunkDecoder(), b""
    for at in range(0, len(framed), step):
        assert not chunks.is_over or at >= len(framed) - 4
        found += chunks.feed(framed[at : at + step])
    assert found == b"".join(pieces)
    assert chunks.is_over


def test_a_chunk_is_given_out_before_the_next_one_begins() -> None:
    chunks = ChunkDecoder()
    assert chunks.feed(b"3;name=value\r\nabc") == b"abc"
    assert chunks.feed(b"\r\n") == b""
    assert chunks.feed(b"1\r\nd") == b"d"
    assert not chunks.is_over


@pytest.mark.parametrize("nonsense", [b"hello\r\n", b"x" * 100, b"\r\n"])
def test_what_is_no_chunk_is_refused(nonsense: bytes) -> None:
    with pytest.raises(ValueError, match="chunk|literal"):
        ChunkDecoder().feed(nonsense)


def in_pieces(answer: Response, sent: bytes, step: int) -> bytes:
    return b"".join(answer.feed(sent[at : at + step]) for at in range(0, len(sent), step))


@pytest.mark.parametrize("step", [1, 7, 1000])
def test_an_answer_is_the_same_however_it_is_cut(step: int) -> None:
    head = b'HTTP/1.1 200 OK\r\nKV-Shard: 3\r\nETag:"7"\r\n'
    for framed in (
        b"Content-Length: 5\r\n\r\nhello",
        b"Transfer-Encoding: chunked\r\n\r\n5\r\nhello\r\n0\r\n\r\n",
    ):
        answer = Response()
        assert in_pieces(answer, b"HTTP/1.1 100 Continue\r\n\r\n" + head + framed, step) == b"hello"
        assert (answer.status, answer.is_complete) == (200, True)
        assert (answer.headers["kv-shard"], answer.headers["etag"]) == ("3", '"7"')


@pytest.mark.parametrize(
    ("sent", "is_complete", "is_last"),
    [
        (b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok", True, False),
        (b"HTTP/1.1 200 OK\r\nContent-Length: 3\r\n\r\nok", False, False),
        (b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok too much", True, True),
        (b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n", True, False),
        (b"HTTP/1.1 304 Not Modified\r\n\r\n", True, False),
        (b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\nConnection: close\r\n\r\nok", True, True),
        (b"HTTP/1.0 200 OK\r\nContent-Length: 2\r\n\r\nok", True, True),
        (b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n\r\n", True, False),
    ],
)
def test_the_end_of_an_answer_is_known(sent: bytes, is_complete: bool, is_last: bool) -> None:
    answer = Response()
    answer.feed(sent)
    assert (answer.is_complete, answer.is_last) == (is_complete, is_last)
    answer.end()
    assert answer.is_complete == is_complete, "a body that is cut is not whole"


def test_an_answer_without_a_length_ends_with_its_connection() -> None:
    answer = Response()
    assert answer.feed(b"HTTP/1.1 200 OK\r\n\r\nhello") == b"hello"
    assert (answer.is_complete, answer.is_last) == (False, True)
    answer.end()
    assert answer.is_complete


@pytest.mark.parametrize(
    "nonsense",
    [b"SSH-2.0-x\r\n\r\n", b"HTTP/1.1 abc\r\n\r\n", b"HTTP/1.1\r\n\r\n", b"x" * (HEAD_BYTES_MAX + 1)],
)
def test_what_is_no_http_is_refused(nonsense: bytes) -> None:
    with pytest.raises(ValueError, match="head|HTTP"):
        Response().feed(nonsense)


def test_another_protocol_is_refused_with_the_released_text() -> None:
    with pytest.raises(ValueError, match=r"^this is no HTTP/1\.1$"):
        Response().feed(b"SSH-2.0-x\r\n\r\n")


def test_a_request_is_one_request() -> None:
    sent = encode(Request("PUT", "/v1/kv/a", {"KV-Epoch": "7"}, b"v"), "127.0.0.1:1")
    assert sent == b"PUT /v1/kv/a HTTP/1.1\r\nHost: 127.0.0.1:1\r\nKV-Epoch: 7\r\nContent-Length: 1\r\n\r\nv"
    for text in ("a\r\nb: c", "a\nb", "a\rb"):
        with pytest.raises(ValueError, match="one line"):
            encode(Request("GET", "/", {"a": text}, b""), "127.0.0.1:1")
