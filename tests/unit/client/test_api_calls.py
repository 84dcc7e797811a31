"""The HTTP request that each operation sends."""

import json
from dataclasses import replace

import pytest

from kvstore.client import api_calls, op
from kvstore.client.item import Item
from kvstore.client.transport import codec
from kvstore.client.transport.exchange import Reply
from kvstore.client.transport.plan import Kind
from kvstore.errors import InvalidArgument


def test_conditions_travel_as_http_preconditions() -> None:
    assert ("If-Match", '"7"') in op.put("k", "v", if_revision=7).as_call().headers
    assert ("If-None-Match", "*") in op.put("k", "v", if_absent=True).as_call().headers
    assert ("If-Match", '"7"') in op.delete("k", if_revision=7).as_call().headers
    assert ("If-Match", '"0"') in op.put("k", "v", if_revision=0).as_call().headers


def test_contradictory_conditions_are_refused() -> None:
    with pytest.raises(InvalidArgument):
        op.put("k", "v", if_revision=1, if_absent=True).as_call()


def test_parameters_appear_only_when_they_matter() -> None:
    assert op.put("k", "v").as_call().target == "/v1/kv/k"
    assert api_calls.get("k").as_call().target == "/v1/kv/k"
    assert op.put("k", "v", ttl=30, prev=True).as_call().target == "/v1/kv/k?ttl=30000ms&prev=1"
    stale = api_calls.get("k", consistency="stale", max_staleness=2.0).as_call()
    assert stale.target == "/v1/kv/k?consistency=stale&max_staleness=2000ms"


@pytest.mark.parametrize(("consistency", "bound_s"), [("eventual", None), ("linearizable", 1.0)])
def test_a_consistency_that_is_none_is_refused(consistency: str, bound_s: float | None) -> None:
    with pytest.raises(InvalidArgument):
        api_calls.get("k", consistency=consistency, max_staleness=bound_s).as_call()


def test_an_increment_says_by_how_much_and_within_what() -> None:
    call = op.incr("n", -3, min=0).as_call()
    assert call.target == "/v1/kv/n?op=incr"
    assert json.loads(call.body) == {"by": -3, "min": 0, "max": None, "ttl": None}
    assert call.kind is Kind.WRITE


def test_a_scan_names_its_range_and_cursor() -> None:
    keys = api_calls.key_range("p/", None, None, reverse=True, keys_only=True, with_ttl=True)
    call = api_calls.scan_page(keys, "c1", 10)
    assert call.target == "/v1/kv?prefix=p%2F&limit=10&cursor=c1&keys_only=1&with_ttl=1&order=desc"


def page_in(body: bytes, content_type: str) -> api_calls.Page:
    call = api_calls.scan_page(api_calls.key_range("", None, None), None, 5)
    return call.decode(Reply(200, {"content-type": content_type}, body))


@pytest.mark.parametrize(
    ("fields", "expected"),
    [
        ({"value": b"\x80"}, {"value": b"\x80"}),
        ({}, {}),
        ({"ttl_ms": 1500, "lease": "l"}, {"ttl_s": 1.5, "lease": "l"}),
        ({"ttl_ms": None, "content_type": "a/b", "of_a_later_release": 1}, {"content_type": "a/b"}),
    ],
)
def test_a_page_in_msgpack_has_all_fields_without_a_loop_in_python(fields, expected, monkeypatch) -> None:
    monkeypatch.delattr(codec, "item")
    listed = {"key": b"\xff", "revision": 7, "create_revision": 5, "version": 2, "lease": None} | fields
    page = page_in(codec.pack({"items": [listed], "next": "c", "count": 1, "pos": "p"}), codec.MSGPACK)
    assert repr(tuple(page)) == repr(([replace(Item(b"\xff", b"", 7, 5, 2), **expected)], "c", "p"))


def test_a_page_that_a_proxy_has_converted_from_json_keeps_its_values() -> None:
    body = codec.pack({"items": [{"key": b"k", "value_b64": "gA==", "revision": 7}]})
    assert page_in(body, codec.MSGPACK).items[0].value == b"\x80"


def test_a_page_may_come_as_json() -> None:
    body = {"items": [{"key": "k", "value_b64": "gA==", "revision": 7}], "next": None, "pos": "p"}
    assert page_in(json.dumps(body).encode(), "application/json") == (
        [Item(b"k", b"\x80", 7, 0, 0)],
        None,
        "p",
    )


@pytest.mark.parametrize(
    "body",
    [b"", codec.pack({}), codec.pack({"items": [{"key": b"k"}]}), b"\x81\xa1x" + b"\x91" * 100_000],
    ids=len,
)
def test_a_page_that_violates_the_api_is_garbled(body: bytes) -> None:
    with pytest.raises(codec.Garbled):
        page_in(body, codec.MSGPACK)


def test_an_empty_prefix_is_every_key() -> None:
    assert api_calls.scan_page(api_calls.key_range("", None, None), None, 5).target == "/v1/kv?limit=5"


def test_the_replaced_item_is_given_back_with_its_key() -> None:
    call = op.put("k", "v", prev=True).as_call()
    body = {"revision": 8, "version": 2, "created": False,
            "prev": {"value_b64": "/w==", "revision": 7, "create_revision": 7, "version": 1}}  # fmt: skip
    result = call.decode(Reply(200, {"content-type": "application/json"}, json.dumps(body).encode()))
    assert result.prev is not None
    assert (result.prev.key, result.prev.value, result.prev.revision) == (b"k", b"\xff", 7)


def test_explaining_a_key_keeps_its_bytes() -> None:
    assert api_calls.explain("a/b").target == "/v1/keys/a%2Fb/explain"
