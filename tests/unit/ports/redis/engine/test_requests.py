"""The parser of requests."""

import tracemalloc
from random import Random

import pytest

from kvstore.ports.redis.engine import requests
from kvstore.ports.redis.engine.requests import (
    ARGUMENT_BYTES,
    LINE_BYTES_MAX,
    Oversized,
    Parser,
    ProtocolError,
)
from tests.support.redis_calls import packed


def parsed(*pieces, bytes_max=1 << 20, is_trusted=True):
    """The commands; then the text of a protocol error, or else whether a command is unfinished."""
    parser, found = Parser(bytes_max), []
    try:
        for piece in pieces:
            parser.feed(piece)
            while (command := parser.take(is_trusted)) is not None:
                found.append(command)
            assert parser.held_bytes <= bytes_max + LINE_BYTES_MAX
    except ProtocolError as error:
        return [*found, str(error)]
    return [*found, parser.is_inside_command]


@pytest.mark.parametrize(
    ("line", "words"),
    [
        (b"  set  a\tb \r", [b"set", b"a", b"b"]),
        (rb'"a b" "\x41\n\q\"\xZ"', [b"a b", b'A\nq"xZ']),
        (rb"'it\'s' '\n' ''", [b"it's", rb"\n", b""]),
        (b'key="a b" x', [b"key=a b", b"x"]),
    ],
)
def test_inline_commands(line, words):
    assert parsed(line + b"\n") == [words, False]


def test_empty_requests_are_skipped():
    assert parsed(b"\r\n\n*0\r\n*-1\r\n   \nPING\n") == [[b"PING"], False]


@pytest.mark.parametrize(
    ("content", "error"),
    [
        (b"*x\r\n", "invalid multibulk length"),
        (b"*01\r\n", "invalid multibulk length"),
        (b"*2147483648\r\n", "invalid multibulk length"),
        (b"*1\r\n:1\r\n", "expected '$', got ':'"),
        (b"*1\r\n\r\n", "expected '$', got ' '"),
        (b"*1\r\n$-1\r\n", "invalid bulk length"),
        (b"*1\r\n$+1\r\n", "invalid bulk length"),
        (b"*1\r\n$536870913\r\n", "invalid bulk length"),
        (b'get "a\n', "unbalanced quotes in request"),
        (b"get 'a'b\n", "unbalanced quotes in request"),
        pytest.param(b"a" * LINE_BYTES_MAX + b"\n", "too big inline request", id="inline"),
        pytest.param(b"*" + b"1" * LINE_BYTES_MAX, "too big mbulk count string", id="count"),
        pytest.param(b"*1\r\n$" + b"1" * LINE_BYTES_MAX, "too big bulk count string", id="length"),
    ],
)
def test_protocol_errors_come_after_the_commands_before_them(content, error):
    assert parsed(b"PING\n" + content) == [[b"PING"], error]


def test_a_client_that_has_not_authenticated_may_send_little():
    assert parsed(b"*11\r\n", is_trusted=False) == ["unauthenticated multibulk length"]
    assert parsed(b"*10\r\n$16385\r\n", is_trusted=False) == ["unauthenticated bulk length"]
    assert parsed(b"*10\r\n$16384\r\n", is_trusted=False) == [True]


def test_a_command_above_the_limit_is_dropped_and_the_next_is_read():
    content = packed(["SET", "a", "x" * 48]) + packed(["SET", "a", "x" * 49]) + packed(["PING"])
    assert parsed(content, bytes_max=100) == [[b"SET", b"a", b"x" * 48], Oversized(101), [b"PING"], False]


@pytest.mark.parametrize("length", [1 << 20, 512 << 20])
def test_only_what_has_arrived_and_is_allowed_takes_memory(length):
    parser, piece = Parser(8 << 20), b"x" * 10_000
    tracemalloc.start()
    try:
        parser.feed(b"*2147483647\r\n$%d\r\n" % length)
        assert parser.take() is None
        for _ in range(1 if length == 1 << 20 else 1000):
            parser.feed(piece)
            assert parser.take() is None
        assert tracemalloc.get_traced_memory()[1] < 100_000
    finally:
        tracemalloc.stop()


def cut(rng, content):
    places = sorted(rng.sample(range(1, len(content)), rng.randrange(min(len(content), 40))))
    return [content[start:end] for start, end in zip([0, *places], [*places, None], strict=True)]


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(4))
def test_every_cutting_of_the_bytes_gives_the_same_result(seed):
    rng = Random(seed)
    for _ in range(150):
        commands = [
            [
                bytes(rng.choices(b"\r\n*$1a\"' \0", k=rng.choice([0, 1, 2, 5, 30, 30, 1100])))
                for _ in range(rng.choice([1, 2, 3, 12]))
            ]
            for _ in range(rng.randint(1, 4))
        ]
        content, bytes_max = b"".join(map(packed, commands)) + b"get 'a b'\r\n", rng.choice([100, 1 << 20])
        sizes = [sum(len(word) + ARGUMENT_BYTES for word in words) for words in commands]
        expected = [
            words if size <= bytes_max else Oversized(size)
            for words, size in zip(commands, sizes, strict=True)
        ]
        assert parsed(*cut(rng, content), bytes_max=bytes_max) == [*expected, [b"get", b"a b"], False]

        damaged = bytearray(content[: rng.randint(2, 400)])
        for _ in range(rng.randrange(4)):
            damaged[rng.randrange(len(damaged))] = rng.choice(b"\r\n*$-019\"'")
        content, options = bytes(damaged), {"bytes_max": bytes_max, "is_trusted": rng.random() < 0.8}
        whole = parsed(content, **options)
        assert parsed(*cut(rng, content), **options) == whole
        assert parsed(*(bytes((byte,)) for byte in content), **options) == whole


@pytest.mark.parametrize("count", [1, 2])
@pytest.mark.parametrize(
    "words", [["GET", ""], ["SET", "a", "\r\n$1\r\nb"], ["a\r", "\n", "x" * 20], ["*", "\r\n*1\r\n$1\r\na"]]
)
def test_whole_commands_are_read_like_those_that_arrive_byte_by_byte(words, count):
    whole = packed(words) * count
    for at in range(len(whole) + 1):
        for other in (b"", b"\r\n", b"0", b"1", b"4", b"$", b"*"):
            content = whole[:at] + other + whole[at + 1 :]
            assert parsed(content, bytes_max=64) == parsed(
                *(bytes((byte,)) for byte in content), bytes_max=64
            )


def test_a_run_of_empty_requests_is_skipped_in_one_step(monkeypatch):
    lines, words_of, count_of = [], requests._words_of, requests._count_of
    monkeypatch.setattr(requests, "_words_of", lambda line: lines.append(line) or words_of(line))
    monkeypatch.setattr(
        requests, "_count_of", lambda line, *rest: lines.append(line) or count_of(line, *rest)
    )
    assert parsed(b"\n \r\n*0\r\n*-7\r\n" * 1000 + b"PING\n", is_trusted=False) == [[b"PING"], False]
    assert lines == [b"", b"PING"]
