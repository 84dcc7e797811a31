"""Every operation of the service checks grants, sizes and reserved keys itself. No port takes part here."""

import inspect
import pkgutil
import re
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any, NamedTuple
from unittest.mock import Mock, patch

import pytest

import kvstore
import kvstore.extensions
import kvstore.ports.etcd.service
import kvstore.ports.redis.service
import kvstore.service
from kvstore.backup_format import messages
from kvstore.backup_format.switchover import SourceStep, TargetStep
from kvstore.backup_format.undo import EtcdChange
from kvstore.base.config import Limits
from kvstore.base.encoding.admin_bodies import MirrorClaim, MirrorFeed, NewNode, Recover, Resize, Restore
from kvstore.base.runtime.promises import Promise
from kvstore.errors import Denied, InvalidArgument, KvError, TooLarge, Unauthenticated
from kvstore.node.quotas.record import Quota
from kvstore.node.watch import Interest
from kvstore.ports.etcd.service.queues import Place
from kvstore.ports.http.watch_lines import STYLES
from kvstore.ports.redis.engine.replies import CommandError
from kvstore.ports.redis.service.subscriptions import Subscriptions
from kvstore.ports.redis.service.wire import Multi, Pipeline, Watch
from kvstore.service.coordination.locks import Terms
from kvstore.service.keys.key_ops import Get
from kvstore.service.keys.scans import Freshness, KeyRange
from kvstore.service.keys.watch import WatchPlan
from kvstore.service.service import Service
from kvstore.store.commands import RequestIdentity
from kvstore.store.etcd import tree
from kvstore.store.kv.ops import Delete, Incr, Put
from kvstore.store.locks.ops import VALUE_BYTES_MAX
from kvstore.store.txn.ops import Compare
from kvstore.types import NodeId, ShardId
from tests.support.api_node import ApiNode, ListStream
from tests.support.service_calls import PlainContext, operations_of, outcome, promised
from tests.support.shares import few
from tests.support.users import secured

ANY_USER = "experiment"
"""A grant that none of these operations needs."""
KEY, APP = b"app/1", KeyRange.of(b"app/")
LIMITS = Limits()
SHARD, N2 = ShardId(0), NodeId("n2")
TERMS = Terms(ttl_ms=5_000, wait_ms=0, value=b"")

type Call = Callable[[Service, Any], Any]


class Case(NamedTuple):
    grant: str
    call: Call


async def in_batch(service: Service, context: Any, *ops: Any) -> Any:
    first = (await promised(service.batches.run_then, context, ops)).outcomes[0]
    if isinstance(first, KvError):
        raise first
    return first


def once_open(service: Any, operation: Callable[..., bool], *arguments: Any) -> Any:
    """etcd's fast paths decline while its key space is not open."""
    service.etcd.space.is_open = True
    return promised(operation, *arguments)


def bulk(service: Service, context: Any, *puts: Put) -> Any:
    """Like a port: a batch that the fast path declines takes the general path."""
    if not service.batches.try_puts_then(context, puts, lambda done: None):
        return in_batch(service, context, *puts)


def acknowledge(service: Service, context: Any) -> None:
    context.identity = RequestIdentity(b"s", 2, acked_below=1)
    service.batches.acknowledge(context, [0])


def open_watch(service: Service, context: Any) -> Any:
    plan = WatchPlan(Interest(KEY), None)
    return service.watches.open(context, plan, STYLES[False, False], lambda: ListStream(b""))


async def renew_in_batch(service: Service, context: Any) -> Any:
    [first] = await service.leases.renew_many(context, [b"mine"])
    if isinstance(first, KvError):
        raise first
    return first


async def observe(service: Service, context: Any) -> None:
    """Ends after its first read."""
    until = Promise()
    service.backend.runtime.call_soon(until.resolve, None)
    await service.etcd.queues.observe(context, b"app", Mock(), until)


def redis_error(text: bytes) -> KvError | None:
    return Unauthenticated("") if b"NOAUTH" in text else Denied("") if b"NOPERM" in text else None


def redis_replies(service: Service, context: Any, *steps: Any, database: int = 3) -> list[bytes]:
    """Those that come at once. A batch that passes the checks is only noted, as the reply `sent`."""
    replies: list[bytes] = []

    def note(dispatch: Any, batch: Pipeline, deadline: float, done: Any, *_rest: Any) -> None:
        done([b"-sent" if batch.may_publish else b"-sent without messages"] * len(batch.commands))

    with patch("kvstore.ports.redis.service.origin.sender.Sender.run", note):
        if steps:
            service.redis.run(context, Pipeline(database, 2, list(steps)), replies.extend)
        else:
            service.redis.revision(context, database, lambda _, error: replies.append(error), [KEY])
    return replies


def in_redis(*steps: Any, database: int = 3) -> Call:
    """Without steps, WATCH."""
    return lambda s, c: redis_error(redis_replies(s, c, *steps, database=database)[0])


async def browsed(work: Any) -> Any:
    with patch(
        "kvstore.ports.redis.service.origin.sender.Sender.run", lambda *call: call[3]([b"-TRYAGAIN\r\n"])
    ):
        return await work


async def subscribe(service: Service, context: Any) -> Any:
    try:
        return await Subscriptions(service.backend, None).start_of(context, service.backend.runtime.now())
    except CommandError as error:
        return redis_error(error.reply.text) or error


PARTS = {
    "Backend",
    "Guard",
    "BulkPuts",
    "LeaseGrants",
    "QueueReads",
    "NativeSender",
    "NativeReads",
    "NativeScans",
}
"""Classes that take a context, and that only operations call."""
OF_EXTENSIONS = {"Documents", "Caches", "Experiments", "RateLimits"}
"""`tests/unit/extensions/test_grants.py` has a case for each of their operations."""
PUBLIC = {"etcd.cluster.members", "etcd.logins.authenticate"}
"""The operations that need no credentials."""
ON_LEASE: dict[str, Call] = {
    "renew": lambda s, c: s.leases.renew(c, b"mine"),
    "renew_many": renew_in_batch,
    "get": lambda s, c: s.leases.get(c, b"mine"),
    "revoke": lambda s, c: s.leases.revoke(c, b"mine"),
}
CASES: dict[str, Case] = {
    "keys.get_then": Case("read app/", lambda s, c: promised(s.keys.get_then, c, KEY)),
    "keys.deleted_at": Case("read app/", lambda s, c: s.keys.deleted_at(c, KEY)),
    "keys.wait_then": Case("read app/", lambda s, c: promised(s.keys.wait_then, c, KEY, 7, 0)),
    "keys.write_then": Case("write app/", lambda s, c: promised(s.keys.write_then, c, Put(KEY, b"v"))),
    "batches.run_then": Case("write app/", lambda s, c: in_batch(s, c, Put(KEY, b"v"))),
    "batches.try_puts_then": Case("write app/", lambda s, c: bulk(s, c, Put(KEY, b"v"))),
    "batches.acknowledge": Case(ANY_USER, acknowledge),
    "ranges.scan": Case("read app/", lambda s, c: s.ranges.scan(c, APP, Freshness(), False).page()),
    "ranges.scan_keys": Case(
        "read app/", lambda s, c: s.ranges.scan_keys(c, [KEY], None, Freshness(), False).page()
    ),
    "ranges.count": Case("read app/", lambda s, c: s.ranges.count(c, APP, Freshness())),
    "ranges.delete": Case("write app/", lambda s, c: s.ranges.delete(c, APP, "*")),
    "txns.fill": Case("cache c", lambda s, c: s.txns.fill(c, Put(b"_cached/c/k", b"v"), b"_cached/~c/k", 0)),
    "txns.run": Case("write app/", lambda s, c: s.txns.run(c, [], [Put(KEY, b"v")], [])),
    "watches.plan": Case("read app/", lambda s, c: s.watches.plan(c, [], b"app/", None)),
    "watches.open": Case("read app/", open_watch),
    "leases.grant": Case(ANY_USER, lambda s, c: s.leases.grant(c, 10_000)),
    **{f"leases.{name}": Case(ANY_USER, call) for name, call in ON_LEASE.items()},
    "leases.page": Case("backup", lambda s, c: s.leases.page(c)),
    "locks.lock": Case("lock app", lambda s, c: s.locks.lock(c, b"app").take(TERMS).run()),
    "locks.election": Case("lock app", lambda s, c: s.locks.election(c, b"app").holder()),
    "queues.open": Case("queue app", lambda s, c: s.queues.open(c, b"app").put(b"v")),
    "queues.put_op": Case(
        "queue app", lambda s, c: s.txns.run(c, [], [s.queues.put_op(c, b"app", b"v", 0)], [])
    ),
    "queues.acknowledge_op": Case(
        "queue app",
        lambda s, c: s.txns.run(c, [], [], [s.queues.acknowledge_op(c, b"app", "1-" + "00" * 12)]),
    ),
    "queues.page": Case("queue app", lambda s, c: s.queues.page(c, b"app", b"")),
    "schedules.page": Case("queue app", lambda s, c: s.schedules.page(c, b"app", b"")),
    "backups.begin": Case("backup", lambda s, c: s.backups.begin(c)),
    "backups.keep_alive": Case("backup", lambda s, c: s.backups.keep_alive(c, SHARD, 0)),
    "backups.release": Case("backup", lambda s, c: s.backups.release(c, SHARD, b"backup")),
    "backups.keys": Case("backup", lambda s, c: s.backups.keys(c, SHARD, 0, None)),
    "backups.records": Case("backup", lambda s, c: s.backups.records(c, b"")),
    "backups.own_records": Case("backup", lambda s, c: s.backups.own_records(c)),
    "restores.status": Case("backup", lambda s, c: s.restores.status(c)),
    "changes.cut": Case("backup", lambda s, c: s.changes.cut(c, messages.CutRequest(""))),
    "changes.history": Case("backup", lambda s, c: s.changes.history(c, messages.HistoryRequest("", []))),
    "changes.keys": Case("backup", lambda s, c: s.changes.keys(c, SHARD, messages.KeysRequest("", 1, 1))),
    "changes.leases": Case("backup", lambda s, c: s.changes.leases(c, SHARD, messages.LeasesRequest(""))),
    "changes.report": Case("backup", lambda s, c: s.changes.report(c, "a", messages.Report(""))),
    "changes.readers": Case("backup", lambda s, c: s.changes.readers(c)),
    "changes.retire": Case("admin", lambda s, c: s.changes.retire(c, "a")),
    "standbys.claim": Case("admin", lambda s, c: s.standbys.claim(c, MirrorClaim("5f", "paris", "pid 1"))),
    "standbys.feed": Case("admin", lambda s, c: s.standbys.feed(c, MirrorFeed(b"id", 1, 1))),
    "switchovers.routes": Case(ANY_USER, lambda s, c: s.switchovers.routes(c)),
    "switchovers.source": Case("admin", lambda s, c: s.switchovers.source(c)),
    "switchovers.target": Case("admin", lambda s, c: s.switchovers.target(c)),
    "switchovers.step_source": Case(
        "admin", lambda s, c: s.switchovers.step_source(c, SourceStep("5f", "6f", 1, "close", "lyon"))
    ),
    "switchovers.step_target": Case(
        "admin", lambda s, c: s.switchovers.step_target(c, TargetStep("5f", "6f", 1, "cancel"))
    ),
    "standbys.promote": Case("admin", lambda s, c: s.standbys.promote(c)),
    "restores.run": Case("admin", lambda s, c: s.restores.run(c, Restore("begin", b"backup"))),
    "accounts.own_grants": Case(ANY_USER, lambda s, c: s.accounts.own_grants(c)),
    "accounts.users": Case("admin", lambda s, c: s.accounts.users(c)),
    "accounts.user": Case("admin", lambda s, c: s.accounts.user(c, "bob")),
    "accounts.put_user": Case("admin", lambda s, c: s.accounts.put_user(c, "bob", ["root"], {})),
    "accounts.admit": Case("admin", lambda s, c: s.accounts.admit(c, "bob", [])),
    "accounts.remove_user": Case("admin", lambda s, c: s.accounts.remove_user(c, "bob")),
    "accounts.add_tokens": Case("admin", lambda s, c: s.accounts.add_tokens(c, "bob", {"bob.2": "0" * 64})),
    "accounts.remove_token": Case("admin", lambda s, c: s.accounts.remove_token(c, "bob", "bob.01")),
    "accounts.roles": Case("admin", lambda s, c: s.accounts.roles(c)),
    "accounts.role": Case("admin", lambda s, c: s.accounts.role(c, "bob")),
    "accounts.put_role": Case("admin", lambda s, c: s.accounts.put_role(c, "bob", ["admin"])),
    "accounts.remove_role": Case("admin", lambda s, c: s.accounts.remove_role(c, "none")),
    "accounts.auth": Case("admin", lambda s, c: s.accounts.auth(c)),
    "accounts.set_mode": Case("admin", lambda s, c: s.accounts.set_mode(c, "off")),
    "admin.cluster": Case("backup", lambda s, c: s.admin.cluster(c)),
    "admin.resize": Case("admin", lambda s, c: s.admin.resize(c, Resize(shards=8))),
    "admin.upgrade": Case("admin", lambda s, c: s.admin.upgrade(c)),
    "admin.reclaim": Case("admin", lambda s, c: s.admin.reclaim(c, keeps_history=True)),
    "admin.recover": Case("admin", lambda s, c: s.admin.recover(c, Recover())),
    "admin.nodes": Case("admin", lambda s, c: s.admin.nodes(c)),
    "admin.add_node": Case("admin", lambda s, c: s.admin.add_node(c, NewNode("n9", "a" * 32, "h:1", "h:2"))),
    "admin.plan_move": Case("admin", lambda s, c: s.admin.plan_move(c, SHARD, N2, NodeId("n4"))),
    "admin.plan": Case("admin", lambda s, c: s.admin.plan(c, N2, zones_first=True)),
    "admin.can_stop": Case("admin", lambda s, c: s.admin.can_stop(c, N2)),
    "admin.drain_node": Case("admin", lambda s, c: s.admin.drain_node(c, N2)),
    "admin.remove_node": Case("admin", lambda s, c: s.admin.remove_node(c, N2)),
    "admin.shards": Case("admin", lambda s, c: s.admin.shards(c)),
    "admin.shard": Case("admin", lambda s, c: s.admin.shard(c, SHARD)),
    "admin.transfer": Case("admin", lambda s, c: s.admin.transfer(c, SHARD, N2)),
    "admin.move": Case("admin", lambda s, c: s.admin.move(c, SHARD, N2, NodeId("n4"))),
    "admin.rebuild": Case("admin", lambda s, c: s.admin.rebuild(c, SHARD, N2)),
    "admin.verify": Case("admin", lambda s, c: s.admin.verify(c, SHARD)),
    "activities.current": Case(ANY_USER, lambda s, c: s.activities.current(c)),
    "quotas.all": Case("admin", lambda s, c: s.quotas.all(c)),
    "quotas.put": Case("admin", lambda s, c: s.quotas.put(c, "q", Quota("app/"))),
    "quotas.remove": Case("admin", lambda s, c: s.quotas.remove(c, "q")),
    "quotas.usage": Case("admin", lambda s, c: s.quotas.usage(c, b"", b"/")),
    "overviews.current": Case("admin", lambda s, c: s.overviews.current(c)),
    "overviews.metrics": Case("admin", lambda s, c: s.overviews.metrics(c)),
    "monitoring.liveness": Case("admin", lambda s, c: s.monitoring.liveness(c, is_verbose=True)),
    "monitoring.readiness": Case("admin", lambda s, c: s.monitoring.readiness(c, is_verbose=True)),
    "monitoring.diagnostics": Case("admin", lambda s, c: s.monitoring.diagnostics(c)),
    "monitoring.metrics": Case("metrics", lambda s, c: s.monitoring.metrics(c)),
    "monitoring.info": Case(ANY_USER, lambda s, c: s.monitoring.info(c)),
    "monitoring.routes": Case(ANY_USER, lambda s, c: s.monitoring.routes(c)),
    "monitoring.locate": Case("read app/", lambda s, c: s.monitoring.locate(c, KEY)),
    "redis.run": Case("redis 3", in_redis([b"GET", KEY])),
    "redis_browser.keys": Case("redis 3", lambda s, c: browsed(s.redis_browser.keys(c, 3))),
    "redis_browser.read": Case("redis 3", lambda s, c: browsed(s.redis_browser.read(c, 3, KEY))),
    "redis.revision": Case("redis 3", in_redis()),
    "redis.subscriptions.start_of": Case("redis-pubsub", subscribe),
    "etcd.keys.run": Case("etcd-write app/", lambda s, c: s.etcd.keys.run(c, tree.Put(KEY))),
    "etcd.keys.try_get_then": Case(
        "etcd-read app/", lambda s, c: once_open(s, s.etcd.keys.try_get_then, c, tree.Range(KEY), False)
    ),
    "etcd.keys.cursor": Case(
        "etcd-read app/", lambda s, c: s.etcd.keys.cursor(c, tree.Range(KEY), is_serializable=False)
    ),
    "etcd.keys.compact": Case("etcd-write", lambda s, c: s.etcd.keys.compact(c, 1)),
    "etcd.imports.write": Case("etcd-write app/", lambda s, c: s.etcd.imports.write(c, [(KEY, b"v")], [], 0)),
    "restores.check_undo": Case("admin", lambda s, c: s.restores.check_undo(c)),
    "redis_undo.run": Case("admin", lambda s, c: s.redis_undo.run(c, 0, [])),
    "etcd.undo.run": Case("admin", lambda s, c: s.etcd.undo.run(c, [EtcdChange(KEY, value=b"v")])),
    "etcd.undo.is_alive": Case("admin", lambda s, c: s.etcd.undo.is_alive(c, 7)),
    "etcd.cluster.shard_state": Case(ANY_USER, lambda s, c: s.etcd.cluster.shard_state(c)),
    "etcd.cluster.alarms": Case(ANY_USER, lambda s, c: s.etcd.cluster.alarms(c)),
    "etcd.cluster.defragment": Case("admin", lambda s, c: s.etcd.cluster.defragment(c)),
    "etcd.leases.grant": Case(ANY_USER, lambda s, c: s.etcd.leases.grant(c, 10)),
    "etcd.leases.keep_alive": Case(ANY_USER, lambda s, c: s.etcd.leases.keep_alive(c, [7])),
    "etcd.leases.revoke": Case(ANY_USER, lambda s, c: s.etcd.leases.revoke(c, 7)),
    "etcd.leases.get": Case(ANY_USER, lambda s, c: s.etcd.leases.get(c, 7)),
    "etcd.leases.numbers": Case("admin", lambda s, c: s.etcd.leases.numbers(c)),
    "etcd.watches.open": Case(ANY_USER, lambda s, c: s.etcd.watches.open(c, Mock(), Promise())),
    "etcd.queues.acquire": Case("admin", lambda s, c: s.etcd.queues.acquire(c, b"app", 7, b"", Promise())),
    "etcd.queues.proclaim": Case("admin", lambda s, c: s.etcd.queues.proclaim(c, Place(KEY, 2, 0), b"")),
    "etcd.queues.resign": Case("admin", lambda s, c: s.etcd.queues.resign(c, Place(KEY, 2, 0))),
    "etcd.queues.observe": Case("etcd-read app/", observe),
    "etcd.queues.first": Case("etcd-read app/", lambda s, c: s.etcd.queues.first(c, b"app")),
}


def services_of(node: ApiNode) -> Any:
    """The node's service, with those of the protocols as further subjects."""
    of_protocols = {
        "etcd": node.etcd.service,
        "redis": node.redis.service,
        "redis_browser": node.redis.browser,
        "redis_undo": node.redis.service.undo,
    }
    return SimpleNamespace(**dict(inspect.getmembers(node.api.service)) | of_protocols)


def called(node: ApiNode, user: str | None, call: Call) -> Any:
    node.router.calls.clear()
    return outcome(node, lambda: call(services_of(node), PlainContext(node, user)))


def wrote(node: ApiNode) -> bool:
    view = node.view
    is_changed = any((view.changes, view.transfers, view.moves, view.rebuilds, view.recoveries))
    return is_changed or any(kind == "write" for kind, *_ in node.router.calls)


def test_every_operation_has_a_case() -> None:
    service = services_of(ApiNode())
    subjects = {
        name: each for name, each in inspect.getmembers(service) if name[0] != "_" and name != "backend"
    }
    subjects["redis.subscriptions"] = Subscriptions(service.backend, None)
    subjects |= {f"etcd.{name}": each for name, each in vars(service.etcd).items() if name != "backend"}
    operations = {f"{name}.{each}" for name in subjects for each in operations_of(subjects[name])}
    assert operations == CASES.keys() | PUBLIC
    seen = {type(each) for each in subjects.values()}
    assert {each.__name__ for each in classes_that_take_a_context() - seen} == PARTS | OF_EXTENSIONS


def classes_that_take_a_context() -> set[type]:
    """Found in the source, so that it does not matter how or when a node makes them."""
    return {
        each
        for package in (
            kvstore.service,
            kvstore.extensions,
            kvstore.ports.etcd.service,
            kvstore.ports.redis.service,
        )
        for module in pkgutil.walk_packages(package.__path__, f"{package.__name__}.")
        for _, each in inspect.getmembers(pkgutil.resolve_name(module.name), inspect.isclass)
        if each.__module__ == module.name
        for name, method in inspect.getmembers(each, inspect.isfunction)
        if name[0] != "_" and "context" in inspect.signature(method).parameters
    }


@pytest.mark.parametrize(
    ("step", "grant"),
    [
        ([b"GET", KEY], "redis 3"),
        ([b"FLUSHALL"], "admin"),
        ([b"PUBLISH", b"c", b"m"], "redis-pubsub"),
        (Multi([[b"PING"], [b"get", KEY]]), "redis 3"),
        (Multi([], [Watch(KEY, 0)]), "redis 3"),
        (Multi([[b"SCRIPT", b"FLUSH"], [b"SCRIPT", b"HELP"]]), "admin"),
    ],
)
def test_each_step_of_a_redis_batch_needs_its_grant(step: Any, grant: str) -> None:
    node = secured(ann="redis 0")
    assert called(node, "ann", lambda s, c: redis_replies(s, c, [b"PING"], step)) == [
        b"-sent without messages"
    ]
    [refusal] = called(node, "ann", lambda s, c: redis_replies(s, c, step, [b"PING"]))
    assert refusal.endswith(b"it needs the grant '%b'\r\n" % grant.encode())


@pytest.mark.parametrize("name", few(CASES, 5))
def test_an_operation_needs_its_grant(name: str) -> None:
    grant, call = CASES[name]
    node = secured(ann=grant, bob=["read other/", "write other/", "lock other", "queue other"])
    assert isinstance(called(node, None, call), Unauthenticated)
    assert not wrote(node)
    if grant != ANY_USER:
        assert isinstance(called(node, "bob", call), Denied)
        assert not wrote(node)
    allowed = called(node, "ann", call)
    assert not isinstance(allowed, Denied | Unauthenticated)
    assert isinstance(allowed, KvError) or not isinstance(allowed, Exception), allowed


def test_the_grant_of_a_cache_allows_only_empty_markers() -> None:
    node, marker = secured(ann="cache c"), b"_cached/~c/k"
    assert isinstance(called(node, "ann", WAYS["then"](Put(marker, b"v"))), InvalidArgument)
    assert called(node, "ann", WAYS["then"](Put(marker, b""))).succeeded


@pytest.mark.parametrize("name", ON_LEASE)
def test_a_lease_is_only_for_its_owner(name: str) -> None:
    node = secured(ann=ANY_USER, bob=ANY_USER)
    called(node, "ann", lambda s, c: s.leases.grant(c, 10_000, b"mine"))
    assert isinstance(called(node, "bob", ON_LEASE[name]), Denied)
    assert not wrote(node)
    assert not isinstance(called(node, "ann", ON_LEASE[name]), Exception)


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
    "long key of a delete": (Delete(4 * LONG_KEY), TooLarge),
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
    "op", few([Put(KEY, b"", {"prev": True}), Delete(KEY, {"prev": True}), Incr(KEY, 1, None, None)], 1)
)
def test_a_write_that_reveals_the_previous_state_also_needs_read(op: Any, way: str) -> None:
    refusal = called(secured(ann="write app/"), "ann", WAYS[way](op))
    assert isinstance(refusal, Denied)
    assert refusal.fields["grant"].startswith("read")


FULL = Put(KEY, b"v" * LIMITS.value_bytes_max)
TOO_LARGE: dict[str, list[Call]] = {
    "key_bytes_max": [
        lambda s, c: promised(s.keys.get_then, c, 4 * LONG_KEY),
        lambda s, c: promised(s.keys.wait_then, c, LONG_KEY, 0, 0),
        lambda s, c: s.keys.deleted_at(c, LONG_KEY),
        lambda s, c: in_batch(s, c, Get(4 * LONG_KEY)),
        lambda s, c: s.txns.run(c, [Compare(LONG_KEY, 0, 0, 0)], [], []),
        lambda s, c: s.txns.run(c, [], [Get(LONG_KEY)], []),
        lambda s, c: s.watches.plan(c, [LONG_KEY], b"", None),
        lambda s, c: s.locks.lock(c, LONG_KEY),
        lambda s, c: s.locks.election(c, LONG_KEY[: LIMITS.key_bytes_max]),
        lambda s, c: s.monitoring.locate(c, LONG_KEY),
    ],
    "batch_ops_max": [
        lambda s, c: in_batch(s, c, *[Get(KEY)] * (LIMITS.batch_ops_max + 1)),
        lambda s, c: s.leases.renew_many(c, [b"a"] * (LIMITS.batch_ops_max + 1)),
    ],
    "batch_bytes_max": [
        lambda s, c: in_batch(s, c, *[FULL] * (LIMITS.batch_bytes_max // len(FULL.value))),
        lambda s, c: s.restores.run(c, Restore("keys", rows=[[KEY, bytes(LIMITS.batch_bytes_max)]])),
    ],
    "lock_value_bytes_max": [
        lambda s, c: s.locks.lock(c, KEY).take(TERMS._replace(value=bytes(VALUE_BYTES_MAX + 1)))
    ],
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


INVALID: dict[str, Call] = {
    "ttl of a lease": lambda s, c: s.leases.grant(c, LIMITS.ttl_ms_max + 1),
    "id of a lease": lambda s, c: s.leases.grant(c, 10_000, b"a\r\nb"),
    "id of a renewed lease": lambda s, c: s.leases.renew_many(c, [b""]),
    "keys of a lease": lambda s, c: s.leases.get(c, b"mine", 1 << 20),
    "page of leases": lambda s, c: s.leases.page(c, 0),
    "ttl of a lock": lambda s, c: s.locks.lock(c, KEY).take(TERMS._replace(ttl_ms=0)),
    "wait for a lock": lambda s, c: s.locks.lock(c, KEY).take(TERMS._replace(wait_ms=-1)),
    "pinned revision": lambda s, c: s.backups.keep_alive(c, SHARD, -1),
    "revision of a backup": lambda s, c: s.backups.keys(c, SHARD, 1 << 63, None),
    "id of a restore": lambda s, c: s.restores.run(c, Restore("begin", bytes(65))),
    "row of a restore": lambda s, c: s.restores.run(c, Restore("keys", b"id", rows=[[b""]])),
    "number of shards": lambda s, c: s.admin.resize(c, Resize(shards="many")),
    "id of a node": lambda s, c: s.admin.add_node(c, NewNode("n/1")),
    "revision of a recovery": lambda s, c: s.admin.recover(c, Recover("take", revision=-1)),
    "name of a user": lambda s, c: s.accounts.put_user(c, "a b", [], {}),
    "grant of a role": lambda s, c: s.accounts.put_role(c, "r", ["fly"]),
}


@pytest.mark.parametrize("name", INVALID)
def test_an_invalid_argument_is_refused(name: str) -> None:
    node = ApiNode()
    assert isinstance(called(node, None, INVALID[name]), InvalidArgument)
    assert not wrote(node)


def test_no_port_checks_a_grant_or_reaches_past_the_service() -> None:
    root = Path(kvstore.__file__).parent
    forbidden = re.compile(r"caller\.(read|write|lock|cache|use|rights)|router\.(read|write|wait|dispatch)")
    files = [*root.glob("ports/**/*.py"), *root.glob("extensions/*/http.py")]
    files = [path for path in files if "service" not in path.relative_to(root).parts]
    assert len(files) > 15
    assert [path.name for path in files if forbidden.search(path.read_text())] == []
