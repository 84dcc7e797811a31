"""Request bodies as other languages and systems encode them."""

import msgpack
import pytest

from kvstore.base.encoding import bodies
from kvstore.base.encoding.txn_bodies import Txn
from kvstore.errors import InvalidArgument

TEXT = '{"ops":[{"op":"put","key":"ä","value":"€"}]}'


def batch_ops(headers: dict[str, str], body: bytes) -> list[bodies.BatchOp]:
    return bodies.decode(bodies.Batch, headers, body, 'an object with a list "ops"').ops


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16", "utf-16-le", "utf-16-be", "utf-32", "utf-8"])
def test_json_is_read_in_every_encoding_that_can_be_distinguished(encoding: str) -> None:
    [put] = batch_ops({}, (TEXT + "\r\n").encode(encoding))
    assert isinstance(put, bodies.BatchPut)
    assert (put.key, put.value) == ("ä", "€")
    assert len(bodies.decode(Txn, {}, TEXT.replace("ops", "then").encode(encoding), "").then) == 1


@pytest.mark.parametrize(
    "body",
    [
        TEXT.encode("latin-1", "replace"),
        TEXT.encode("utf-16")[:-1],
        b"\xef\xbb\xbf",
        b"\xff\xfe\x00",
        b"\0",
        TEXT.encode() + b"\0",
        b"\xef\xbb\xbf" + msgpack.packb({"ops": []}),
    ],
)
def test_other_bytes_are_one_clear_error(body: bytes) -> None:
    with pytest.raises(InvalidArgument, match="the body"):
        batch_ops({"Content-Type": "application/json"}, body)


def test_of_a_repeated_name_the_last_counts_in_both_formats() -> None:
    [put] = batch_ops({}, b'{"ops":[{"op":"put","key":"a","value":"1","key":"b"}]}')
    assert put.key == "b"
    twice = b"\x82" + msgpack.packb({"ops": []})[1:] + msgpack.packb({"ops": [{"op": "get", "key": "b"}]})[1:]
    [get] = batch_ops({"Content-Type": "application/msgpack"}, twice)
    assert get.key == "b"


def test_a_whole_number_may_be_written_with_a_point() -> None:
    [incr] = batch_ops({}, b'{"ops":[{"op":"incr","key":"5.0","by":5.0,"max":1e3}]}')
    assert (incr.key, incr.by, type(incr.by), incr.max) == ("5.0", 5, int, 1000)


@pytest.mark.parametrize("number", [b"5.5", b"9007199254740993.0", b"1e999"])
def test_other_numbers_are_not_rounded(number: bytes) -> None:
    with pytest.raises(InvalidArgument):
        batch_ops({}, b'{"ops":[{"op":"incr","key":"a","by":1.0,"max":%b}]}' % number)
