"""Values are counted as a decoder would find them, and no valid body has too many."""

import json
from typing import Any

import msgpack
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from kvstore.base.encoding import bodies, value_count
from kvstore.base.encoding.value_count import ValueLimits, check_values, limits_for
from kvstore.errors import InvalidArgument, TooLarge

PACKED = {"Content-Type": "application/msgpack"}
TEXTS = st.text('"\\[{,:a∀', max_size=40)
DOCUMENTS = st.recursive(
    st.none() | st.integers(-(1 << 63), 1 << 63) | st.floats(0, 1) | TEXTS,
    lambda inner: st.lists(inner, min_size=1) | st.dictionaries(TEXTS, inner, min_size=1),
    max_leaves=30,
)


def values_of(document: Any) -> int:
    if type(document) not in (list, dict):
        return 0
    items = document.values() if isinstance(document, dict) else document
    return 2 + len(items) + sum(map(values_of, items))


def assert_counted(body: bytes, is_packed: bool, count: int, few_members: int = 1000) -> None:
    count -= len(body) // value_count.BYTES_PER_VALUE
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(value_count, "SMALL_BYTES", 0)
        patch.setattr(value_count, "_PIECE_BYTES", 7)
        check_values(body, is_packed, ValueLimits(count, few_members=few_members))
        with pytest.raises(TooLarge):
            check_values(body, is_packed, ValueLimits(count - 1, few_members=few_members))


@settings(max_examples=50, deadline=None)
@given(DOCUMENTS)
def test_both_formats_have_the_same_count(inner: Any) -> None:
    document = [inner, [0]]
    assert_counted(msgpack.packb(document), True, values_of(document))
    assert_counted(json.dumps(document, ensure_ascii=False).encode(), False, values_of(document))


@pytest.mark.parametrize("size", [0, 1, 2, 3, 4, 8, 16, 31, 32, 256, 65_536])
def test_every_kind_of_length_is_understood(size: int) -> None:
    lists = b"\x9f" * size
    scalars = [lists, "\x7f" * size, msgpack.ExtType(1, lists), size, -size, 0.5, True]
    document = [*([each, [0]] for each in scalars), [0] * size, dict.fromkeys(range(min(size, 1000)))]
    assert_counted(msgpack.packb(document, use_single_float=size < 4), True, values_of(document))


@pytest.mark.parametrize("size", [15, 16, 300])
@pytest.mark.parametrize("few_members", [0, 7])
def test_the_members_beyond_a_few_for_each_list_or_object_count_twice(size: int, few_members: int) -> None:
    document = [dict.fromkeys(map("[:{}".format, range(size)))]
    count = values_of(document) + size - 2 * few_members
    assert_counted(msgpack.packb(document), True, count, few_members)
    assert_counted(json.dumps(document).encode(), False, count, few_members)


def test_text_in_utf_16_cannot_hide_values() -> None:
    body = json.dumps(["∀", [[]] * 70_000], ensure_ascii=False).encode("utf-16")
    with pytest.raises(TooLarge):
        bodies.decode(object, {}, body, "")


@pytest.mark.parametrize("ops_max", [10_000, 20_000])
def test_the_densest_valid_batch_is_within_the_limit(ops_max: int) -> None:
    put = dict.fromkeys(bodies.BatchPut.__struct_fields__)
    put |= {"op": "put", "key": "a", "value": "", "prev": False, "if_absent": False}
    batch = {"ops": [put] * ops_max}
    for headers, body in ((PACKED, msgpack.packb(batch)), ({}, json.dumps(batch, separators=",:").encode())):
        assert len(bodies.decode(bodies.Batch, headers, body, "", limits_for(ops_max)).ops) == ops_max


@pytest.mark.parametrize(("key", "value"), [(b"a", b"1"), ("a", b"1"), ("a", "1")])
def test_plain_puts_have_bytes(key: Any, value: Any) -> None:
    [put] = bodies.plain_puts(PACKED, msgpack.packb({"ops": [{"op": "put", "key": key, "value": value}]}))
    assert (put.key, put.value) == (b"a", b"1")


def test_an_error_quotes_only_the_ends_of_a_long_name() -> None:
    with pytest.raises(InvalidArgument, match=r"x\.\.\.x+` - at `\$\.ops\[0\]`") as raised:
        bodies.decode(bodies.Batch, PACKED, msgpack.packb({"ops": [{"op": "get", "x" * 9999: 1}]}), "")
    assert len(raised.value.detail + raised.value.fields["field"]) < 1000
