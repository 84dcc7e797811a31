"""Every operation of the service checks grants, sizes and reserved keys itself. No port takes part here."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple

import pytest

from kvstore.config import Limits
from kvstore.errors import Denied, InvalidArgument, KvError, TooLarge, Unauthenticated
from kvstore.node.watch import Interest
from kvstore.ports.http.watch_lines import STYLES
from kvstore.service.key_ops import Get
from kvstore.service.scans import Freshness, KeyRange
from kvstore.service.service import Service
from kvstore.service.watch import WatchPlan
from kvstore.store.commands import RequestIdentity
from kvstore.store.kv.ops import Delete, Incr, Put
from kvstore.store.txn.ops import Compare
from tests.support.api_node import ApiNode, ListStream
from tests.support.service_calls import PlainContext, operations_of, outcome, promised
from tests.support.users import secured

ANY_USER = "experiment"
"""A grant that none of these operations needs."""
KEY, APP = b"app/1", KeyRange.of(b"app/")
LIMITS = Limits()

Call = Callable[[Service, Any], Any]


class Case(NamedTuple):
    grant: str
    call: Call


async def in_batch(service: Service, context: Any, *ops: Any) -> Any:
    first = (await promised(service.batches.run_then, context, ops)).outcomes[0]
    if isinstance(first, KvError):
        raise first
    return first


def bulk(service: Service, context: Any, *puts: Put) -> Any:
    """As a port does it: what the short way declines goes the general way."""
    if not service.batches.try_puts_then(context, puts, lambda done: None):
        return in_batch(service, context, *puts)


def acknowledge(service: Service, context: Any) -> None:
    context.identity = RequestIdentity(b"s", 2, acked_below=1)
    service.batches.acknowledge(context, [0])


def open_watch(service: Service, context: Any) -> Any:
    plan = WatchPlan(Interest(KEY), [service.backend.router.shard_of(KEY)], None)
    return service.watches.open(context, plan, STYLES[False, False], lambda: ListStream(b""))


CASES: dict[str, Case] = {
    "keys.get_then": Case("read app/", lambda s, c: promised(s.keys.get_then, c, KEY)),
    "keys.wait_then": Case("read app/", lambda s, c: promised(s.keys.wait_then, c, KEY, 7, 0)),
    "keys.write_then": Case("write app/", lambda s, c: promised(s.keys.write_then, c, Put(KEY, b"v"))),
    "batches.run_then": Case("write app/", lambda s, c: in_batch(s, c, Put(KEY, b"v"))),
    "batches.try_puts_then": Case("write app/", lambda s, c: bulk(s, c, Put(KEY, b"v"))),
    "batches.acknowledge": Case(ANY_USER, acknowledge),
    "ranges.scan": Case("read app/", lambda s, c: s.ranges.scan(c, APP, Freshness(), False).page()),
    "ranges.count": Case("read app/", lambda s, c: s.ranges.count(c, APP, Freshness())),
    "ranges.delete": Case("write app/", lambda s, c: s.ranges.delete(c, APP, "*")),
    "txns.run": Case("write app/", lambda s, c: s.txns.run(c, [], [Put(KEY, b"v")], [])),
    "watches.plan": Case("read app/", lambda s, c: s.watches.plan(c, [], b"app/", None)),
    "watches.open": Case("read app/", open_watch),
}


def called(node: ApiNode, user: str | None, call: Call) -> Any:
    node.router.calls.clear()
    return outcome(node, lambda: call(node.api.service, PlainContext(node, user)))


def wrote(node: ApiNode) -> bool:
    return any(kind == "write" for kind, *_ in node.router.calls)


def test_every_operation_has_a_case() -> None:
    subjects = {name: each for name, each in vars(ApiNode().api.service).items() if name != "backend"}
    assert {f"{name}.{each}" for name in subjects for each in operations_of(subjects[name])} == CASES.keys()


@pytest.mark.parametrize("name", CASES)
def test_an_operation_needs_its_grant(name: str) -> None:
    grant, call = CASES[name]
    node = secured(ann=grant, bob=["read other/", "write other/", "lock other"])
    assert isinstance(called(node, None, call), Unauthenticated)
    assert not wrote(node)
    if grant != ANY_USER:
        assert isinstance(called(node, "bob", call), Denied)
        assert not wrote(node)
    allowed = called(node, "ann", call)
    assert not isinstance(allowed, Denied | Unauthenticated)
    assert isinstance(allowed, KvError) or not isinstance(allowed, Exception), allowed


WAYS: dict[str, Callable[[Any], Call]] = {
    "alone": lambda op: lambda s, c: promised(s.keys.write_then, c, op),
    "batch": lambda op: lambda s, c: in_batch(s, c, op),
    "bulk": lambda op: lambda s, c: (bulk if type(op) is Put and not op.options else in_batch)(s, c, op),
    "then": lambda op: lambda s, c: s.txns.run(c, [], [op], []),
    "else": lambda op: lambda s, c: s.txns.run(c, [], [], [op]),
}
LONG_KEY = b"app/" + b"k" * LIMITS.key_bytes_max
REFUSED_WRITES = {
    "long key": (Put(LONG_KEY, b""), TooLarge),
    "long key of a delete": (Delete(LONG_KEY), TooLarge),
    "empty key": (Put(b"", b""), InvalidArgument),
    "long value": (Put(KEY, b"v" * (LIMITS.value_bytes_max + 1)), TooLarge),
    "long content type": (Put(KEY, b"", {"content_type": "a/" + "b" * 9999}), TooLarge),
    "content type with a line break": (Put(KEY, b"", {"content_type": "a/b\r\nX: y"}), InvalidArgument),
    "long ttl": (Put(KEY, b"", {"ttl_ms": LIMITS.ttl_ms_max + 1}), InvalidArgument),
    "lease id with a line break": (Put(KEY, b"", {"lease": b"a\r\nb"}), InvalidArgument),
    "reserved key": (Put(b"_locks/a", b""), InvalidArgument),
    "reserved key of a delete": (Delete(b"_limits/a"), InvalidArgument),
    "large step": (Incr(KEY, 1 << 63, None, None), InvalidArgument),
}


@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize("name", REFUSED_WRITES)
def test_a_write_is_validated_however_it_comes(name: str, way: str) -> None:
    node, (op, error) = ApiNode(), REFUSED_WRITES[name]
    assert isinstance(called(node, None, WAYS[way](op)), error)
    assert not wrote(node)


@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize(
    "op", [Put(KEY, b"", {"prev": True}), Delete(KEY, {"prev": True}), Incr(KEY, 1, None, None)]
)
def test_a_write_that_reveals_the_previous_state_also_needs_read(op: Any, way: str) -> None:
    refusal = called(secured(ann="write app/"), "ann", WAYS[way](op))
    assert isinstance(refusal, Denied)
    assert refusal.fields["grant"].startswith("read")


FULL = Put(KEY, b"v" * LIMITS.value_bytes_max)
TOO_LARGE: dict[str, list[Call]] = {
    "key_bytes_max": [
        lambda s, c: promised(s.keys.get_then, c, LONG_KEY),
        lambda s, c: promised(s.keys.wait_then, c, LONG_KEY, 0, 0),
        lambda s, c: in_batch(s, c, Get(LONG_KEY)),
        lambda s, c: s.txns.run(c, [Compare(LONG_KEY, 0, 0, 0)], [], []),
        lambda s, c: s.txns.run(c, [], [Get(LONG_KEY)], []),
        lambda s, c: s.watches.plan(c, [LONG_KEY], b"", None),
    ],
    "batch_ops_max": [lambda s, c: in_batch(s, c, *[Get(KEY)] * (LIMITS.batch_ops_max + 1))],
    "batch_bytes_max": [lambda s, c: in_batch(s, c, *[FULL] * (LIMITS.batch_bytes_max // len(FULL.value)))],
    "txn_ops_max": [lambda s, c: s.txns.run(c, [], [Get(KEY)] * (LIMITS.txn_ops_max + 1), [])],
    "txn_bytes_max": [lambda s, c: s.txns.run(c, [], [FULL] * (LIMITS.txn_bytes_max // len(FULL.value)), [])],
    "watch_keys_max": [lambda s, c: s.watches.plan(c, [b"%d" % each for each in range(1001)], b"", None)],
}


@pytest.mark.parametrize("limit", TOO_LARGE)
def test_a_request_beyond_a_limit_is_refused_by_name(limit: str) -> None:
    node = ApiNode()
    for call in TOO_LARGE[limit]:
        assert called(node, None, call).fields["limit"] == limit
        assert node.router.calls == []
