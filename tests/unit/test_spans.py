from random import Random

import pytest

from kvstore.errors import InvalidArgument
from kvstore.reserved import RESERVED
from kvstore.spans import Spans, span_of, unreserved

KEYS = [b"", *(bytes([each]) for each in range(8))]


def keys_in(start, end):
    return {key for key in KEYS if start <= key and (end is None or key < end)}


def test_spans_have_the_keys_of_any_of_their_parts():
    rng = Random(1)
    for _ in range(500):
        *parts, asked = [(rng.choice(KEYS), rng.choice([*KEYS, None])) for _ in range(rng.randint(1, 5))]
        spans, expected = Spans(parts), set().union(*(keys_in(*each) for each in parts))
        assert set(spans.among(KEYS)) == expected == set(Spans(spans).among(KEYS))
        assert bool(spans) == bool(expected)
        assert spans.overlaps(*asked) == bool(expected & keys_in(*asked))


def test_bounds_narrow_a_prefix():
    assert span_of(b"a/", b"a/5") == (b"a/5", b"a0")
    assert span_of(b"a/", b"", b"a/5") == (b"a/", b"a/5")
    assert span_of(b"a/", b"b") == (b"b", b"b")
    assert span_of(b"\xff") == (b"\xff", None)


def test_a_transactions_range_has_no_reserved_keys():
    users = [b"A", b"_", b"_locks", b"_locks0", b"_x/y", b"z"]
    assert Spans(unreserved(b"", None)).among([*users, *(each + b"x" for each in RESERVED)]) == users
    assert unreserved(b"a", b"a") == []
    with pytest.raises(InvalidArgument, match="_locks/"):
        unreserved(*span_of(b"_locks/"))
