"""The rows of the Python clients and of what is built on them. A row prepares its operation, and returns the
function that runs it. That may return RULE or LOADS; any other result means that it has worked."""

import asyncio
import inspect
from functools import partial
from operator import attrgetter
from unittest.mock import patch

import fastapi
import flask
from aiohttp import web
from aiohttp.test_utils import TestClient, TestServer
from django.conf import UserSettingsHolder, global_settings, settings
from django.http import HttpResponse
from django.test import RequestFactory
from msgspec.json import encode

from kvstore import apps, client
from kvstore.client import Unavailable, op
from kvstore.gateway.store import Store
from kvstore.gateway.tokens import parse_record
from tests.sim.states.table import (
    ADDS,
    CACHES,
    CLAIMS,
    DOWN,
    FILLS,
    FREES,
    LEADS,
    LIMITS,
    LOADS,
    LOCAL,
    OK,
    READS,
    RULE,
    SAVES,
    VIEWS,
    WORKS,
)
from tests.support import gateway
from tests.support.either_client import Awaiting, loop_over
from tests.support.http_socket import status_of
from tests.support.processes import until

HOUR = 3600


class Program:
    """Each row gets its own, whose `name` no other row uses."""

    def __init__(self, cluster, kv, name, cleanup):
        self.cluster, self.kv, self.name, self._cleanup = cluster, kv, name, cleanup
        self.is_async = isinstance(kv, Awaiting)

    def run(self, function, *arguments, **keywords):
        """Calls the function where the client lives, and waits for its result."""
        return (partial(self.kv.run, function) if self.is_async else function)(*arguments, **keywords)

    def app(self, name, *arguments, **keywords):
        return self.run(getattr(apps, "Async" * self.is_async + name), self.kv, *arguments, **keywords)

    def enter(self, block):
        return self._cleanup.enter_context(block)

    def key(self):
        self.kv.put(self.name, "1")
        return self.name

    def lease(self):
        return self.kv.grant(HOUR)

    def lock(self):
        return self.kv.lock(self.name, ttl=HOUR, wait=0)

    def queue(self):
        queue = self.kv.queue(self.name, ttl=HOUR)
        queue.put_many([*"abc"])  # A take whose answer comes too late may keep one.
        return queue

    def job(self):
        return self.queue().take()

    def within(self, block, method, *arguments, **keywords):
        """Calls a method of a batch or a transaction, in its block."""

        def run():
            with getattr(self.kv, block)() as inside:
                result = getattr(inside, method)(*arguments, **keywords)
            return result.result() if block == "batch" else result

        return run

    def loader(self):
        return partial(asyncio.sleep, 0) if self.is_async else str

    def shared(self):
        self.cluster.ask("PUT", f"/v1/caches/{self.name}", {"capacity": "4MiB"})
        return self.app("SharedCache", self.name, on_outage="open")

    def near(self):
        return self.app("NearCache", prefix=self.name, outage=HOUR)

    def flags(self):
        self.cluster.ask("PUT", f"/v1/experiments/{self.name}", {"variants": {"on": 1}})
        flags = self.app("Experiments")
        flags.ready()
        return flags

    def limiter(self):
        self.cluster.put_policy("site", {"by": "user", "rate": "1000/minute", "on_outage": "open"})
        limiter = self.app("Limiter")
        until(lambda: limiter.check(user=self.name).headers and limiter._rules())
        return limiter


def inside(block):
    with block:
        pass


def work(p):
    queue = p.queue()
    return partial(queue.work, lambda _: queue.stop(), concurrency=1)


def loop(p):
    queue = p.queue()
    queue.take().release()  # A loop waits only for a cluster that it has reached.
    return lambda: inside(next(loop_over(queue)))


def cache_read(read):
    def prepare(p):
        cache = p.shared()

        def run():
            read(p, cache)
            return OK if cache._outage.may_fill() else RULE

        return run

    return prepare


def cached_function(p, cache):
    async def awaited():
        return 1

    return cache.cached(awaited if p.is_async else int, name=p.name)


def forget(p):
    cache = p.shared()
    return partial(cache.forget, cached_function(p, cache))


def near_hit(p):
    near, key = p.near(), p.key()
    until(lambda: near.get(key) and near._copies.values.get(key.encode()))
    return partial(near.get, key)


def near_load(p):
    near = p.near()
    return lambda: near.get_or_load(p.name, p.loader()) and (OK if p.kv.get(p.name) else LOADS)


def admitted(status, headers):
    """The policy is open, so each request passes, but only a counted one gets the headers of its limit."""
    if status == 503:
        raise Unavailable
    assert status == 200
    return OK if "ratelimit" in str(headers).lower() else RULE


def limited(method, p):
    check = partial(getattr(p.limiter(), method), user=p.name)
    return lambda: admitted(200 if (verdict := check()).allowed else 429, verdict.headers)


def in_flask(p, *, is_view):
    app, limiter = flask.Flask("site"), p.limiter()
    if is_view:
        app.get("/")(apps.limit_flask(limiter, user=lambda _: p.name)(lambda: ""))
    else:
        app.get("/")(lambda: "")
        app.wsgi_app = apps.LimitWSGI(app.wsgi_app, limiter, user=lambda _: p.name)
    return lambda: admitted((answer := app.test_client().get("/")).status_code, answer.headers)


def in_django(p, *, is_view):
    p._cleanup.callback(setattr, settings, "_wrapped", settings._wrapped)
    settings._wrapped = UserSettingsHolder(global_settings)
    settings.KVSTORE_LIMITS = options = {"limiter": p.limiter(), "user": lambda _: p.name}
    view = (apps.limit_django(**options) if is_view else apps.LimitDjango)(lambda _: HttpResponse())
    return lambda: admitted((answer := view(RequestFactory().get("/"))).status_code, answer.headers)


def in_fastapi(p, *, is_view):
    app, limiter = fastapi.FastAPI(), p.limiter().target
    app.get("/", dependencies=[apps.limit_fastapi(limiter, user=lambda: p.name)] * is_view)(lambda: "")
    app = app if is_view else apps.LimitASGI(app, limiter, user=lambda _: p.name)

    async def visit():
        sent, scope = asyncio.Queue(), {"type": "http", "method": "GET", "path": "/", "query_string": b""}
        await app(scope | {"headers": []}, asyncio.Queue().get, sent.put)
        start = await sent.get()
        return admitted(start["status"], start["headers"])

    return partial(p.run, visit)


def in_aiohttp(p):
    limiter = p.limiter().target

    async def page(_):
        return web.Response()

    async def visit():
        app = web.Application()
        app.router.add_get("/", page)
        async with TestClient(TestServer(apps.limit_aiohttp(app, limiter, user=lambda _: p.name))) as browser:
            answer = await browser.get("/")
            return admitted(answer.status, answer.headers)

    return partial(p.run, visit)


def through_gateway(p, *, is_known=True, line="GET /"):
    """The route /limited has a policy. A token that is not known yet must be looked up."""
    secret, endpoints = f"kvg_0123456789abcdef{p.name}", p.cluster.endpoints
    record = parse_record({"api_key": secret, "allowed_routes": ["/*"]})
    p.cluster.fill({record.key.encode(): encode(record)})
    policy = {"by": "key", "rate": "1000/minute", "on_outage": "open"}
    p.cluster.put_policy("api", policy | {"endpoints": ["GET /limited"]})
    with patch("kvstore.gateway.store.AsyncClient", return_value=p.kv.target):
        store = p.run(Store, endpoints).target
    p.run(store.limiter.start)  # as a gateway does when it starts
    until(lambda: store.limiter.has_policies)
    url = p.enter(p.run(gateway.backend, gateway.OK)).url
    config = f"store: {endpoints}\nbackends: {{b: {{urls: ['{url}']}}}}\n"
    config += "routes: [{match: /*, backend: b, idempotency: optional}]"
    running = p.enter(p.run(gateway.gateway, config, store=store))

    def visit(line):
        head = (
            f"{line} HTTP/1.1\r\nHost: x\r\nConnection: close\r\nContent-Length: 0\r\nIdempotency-Key: k\r\n"
        )
        answer = p.run(running.exchange, f"{head}Authorization: Bearer {secret}\r\n\r\n".encode())
        outcome = admitted(status_of(answer), answer)
        return outcome if "limited" in line else OK

    if is_known:
        until(lambda: visit("GET /limited") == OK and p.run(store.tokens.peek, record.key)[0])
    return partial(visit, line)


def methods(names, subject, *arguments):
    """Rows for methods of one object. Arguments that are functions get the program."""

    def prepare(method, p):
        return partial(
            getattr(subject(p), method), *(each(p) if callable(each) else each for each in arguments)
        )

    owner, _, listed = names.partition(".")
    return {f"{owner}.{method}": partial(prepare, method) for method in listed.split()}


KV, NAME, KEY = attrgetter("kv"), attrgetter("name"), Program.key


def typed(p):
    return p.kv.typed(int)


ROWS = {
    LOCAL: {
        "Client.get, stale": lambda p: partial(p.kv.get, p.key(), consistency="stale"),
        "Typed.live, once it has begun": lambda p: partial(getattr, p.enter(typed(p).live(p.key())), "value"),
        "NearCache.get of a known key": near_hit,
        **methods("Client.explain", KV, NAME),
        **methods("Held.check release", lambda p: p.lock().acquire()),
        **methods("Job.check", Program.job),
        **methods("Experiments.variant is_enabled", Program.flags, NAME, "ann"),
    },
    READS: {
        "Client.scan": lambda p: lambda: list(p.kv.scan(prefix=p.name)),
        "Typed.scan": lambda p: lambda: list(typed(p).scan(prefix=p.name)),
        "Client.count": lambda p: partial(p.kv.count, prefix=p.name),
        "Client.wait_for": lambda p: partial(p.kv.wait_for, p.key(), wait=0.1),
        "Client.observe": lambda p: lambda: inside(p.kv.observe(p.name)),
        "Watch.begin": lambda p: lambda: inside(p.kv.watch(key=p.name)),
        "Watch.next": lambda p: lambda: p.kv.watch(key=p.name, snapshot=True).next(),
        "Typed.live": lambda p: partial(lambda key: inside(typed(p).live(key)), p.key()),
        "Batch.get": lambda p: p.within("batch", "get", p.key()),
        "Transaction.get": lambda p: p.within("txn", "get", p.key()),
        "Experiments.ready": lambda p: lambda: p.app("Experiments").ready(),
        "SharedCache.forget": forget,
        **methods("Client.get leader queues schedules", KV, KEY),
        **methods("Client.lease_info", KV, lambda p: p.lease().id),
        **methods("Typed.get", typed, KEY),
        **methods("Lock.locked info", Program.lock),
        **methods("Queue.length info peek waiting running delayed dead_letters", Program.queue),
        **methods("NearCache.get", Program.near, KEY),
        **methods("NearCache.get_many", Program.near, lambda p: [p.key()]),
        **methods("SharedCache.put", Program.shared, "k", "v"),
        **methods("SharedCache.delete", Program.shared, "k"),
    },
    READS.but("switched away", OK).but("standby", OK): {
        **methods("Client.leases", KV),
    },
    VIEWS: {
        "Transaction.get_all": lambda p: p.within("txn", "get_all", *"abcd"),
        **methods("Client.get_all", KV, *"abcd"),
    },
    VIEWS.but("switched away", DOWN).but("standby", DOWN): {
        "Transaction.scan": lambda p: p.within("txn", "scan", prefix=p.key()),
        "Transaction.count": lambda p: p.within("txn", "count", prefix=p.key()),
    },
    FREES: {
        "Batch.delete": lambda p: p.within("batch", "delete", p.key()),
        "Transaction.delete": lambda p: p.within("txn", "delete", p.key()),
        "Transaction.ack": lambda p: p.within("txn", "ack", p.job()),
        "Client.delete_all": lambda p: p.kv.namespace(p.key()).delete_all,
        "Queue.take": lambda p: partial(p.queue().take, wait=0),
        **methods("Client.delete delete_range", KV, KEY),
        **methods("Client.touch", KV, KEY, HOUR),
        **methods("Client.keep_alive revoke", KV, lambda p: p.lease().id),
        **methods("Lease.keep_alive revoke", Program.lease),
        **methods("Queue.delete retry_dead delete_dead", Program.queue),
        **methods("Queue.cancel", Program.queue, 1),
        **methods("Queue.unschedule", Program.queue, "s"),
        **methods("Job.ack release", Program.job),
        **methods("NearCache.delete", Program.near, KEY),
    },
    ADDS: {
        "Batch.put": lambda p: p.within("batch", "put", p.name, "v"),
        "Batch.incr": lambda p: p.within("batch", "incr", p.name),
        "Transaction.put": lambda p: p.within("txn", "put", p.name, "v"),
        "Transaction.incr": lambda p: p.within("txn", "incr", p.name),
        "Transaction.enqueue": lambda p: p.within("txn", "enqueue", p.name, "v"),
        "Client.transact": lambda p: partial(p.kv.transact, lambda t: t.incr(p.name)),
        **methods("Client.put", KV, NAME, "v"),
        **methods("Client.incr", KV, NAME),
        **methods("Client.commit", KV, [], lambda p: [op.incr(p.name)]),
        **methods("Typed.put", typed, NAME, 1),
        **methods("Queue.put", Program.queue, "v"),
        **methods("Queue.put_many", Program.queue, ["v", "w"]),
        **methods("NearCache.put", Program.near, NAME, "v"),
    },
    ADDS.but("switched away", DOWN).but("standby", DOWN): {
        "Typed.update": lambda p: partial(typed(p).update, p.key(), lambda number: 100 * number),
    },
    CLAIMS: {
        "Client.semaphore": lambda p: lambda: inside(p.kv.semaphore(p.name, 2, wait=0)),
        "Client.elect": lambda p: lambda: inside(p.kv.elect(p.name, "me", wait=0)),
        "Lock.acquire": lambda p: lambda: p.lock().acquire(),
        **methods("Client.grant", KV, HOUR),
    },
    CLAIMS.but("switched away", DOWN).but("standby", DOWN): {
        **methods("SharedCache.clear", Program.shared),
    },
    WORKS: {"Queue.work": work, "Queue.take in a loop": loop},
    LEADS: {"Client.lead": lambda p: partial(p.kv.lead, p.name, lambda _: None)},
    LIMITS: {f"Limiter.{method}": partial(limited, method) for method in ("check", "acquire")},
    CACHES: {
        "SharedCache.get": cache_read(lambda p, cache: cache.get("k")),
        "SharedCache.get_many": cache_read(lambda p, cache: cache.get_many(["k"])),
        "SharedCache.get_or_load": cache_read(lambda p, cache: cache.get_or_load("k", p.loader())),
        "SharedCache.cached": cache_read(lambda p, cache: p.run(cached_function(p, cache))),
    },
    FILLS: {"NearCache.get_or_load": near_load},
}
BLOCKING_ROWS = {
    LIMITS: {
        "LimitWSGI": partial(in_flask, is_view=False),
        "limit_flask": partial(in_flask, is_view=True),
        "LimitDjango": partial(in_django, is_view=False),
        "limit_django": partial(in_django, is_view=True),
    }
}
ASYNC_ROWS = {
    LOCAL: {"gateway, with a known token": through_gateway},
    READS: {"gateway, with a new token": partial(through_gateway, is_known=False)},
    LIMITS: {
        "LimitASGI": partial(in_fastapi, is_view=False),
        "limit_fastapi": partial(in_fastapi, is_view=True),
        "limit_aiohttp": in_aiohttp,
        "gateway, with a limit": partial(through_gateway, line="GET /limited"),
    },
    SAVES: {"gateway, with an Idempotency-Key": partial(through_gateway, line="POST /")},
}
EXEMPT = {
    "Client.from_env Client.batch Client.txn Client.watch Client.lock Client.queue Client.typed "
    "Client.namespace Limiter.start": "they make or start objects that have rows",
    "Client.fetch Batch.add Batch.settle Transaction.commit Lock.release": "they send what other rows send",
    "Transaction.typed TypedTransaction.get TypedTransaction.put TypedTransaction.update "
    "TypedTransaction.scan TypedTransaction.encode TypedTransaction.decode": "they only convert values",
    "Lock.free": "it only sends `lock_free`",
    "Queue.schedule": "it sends `schedule_put`, and repeats it in the background if the store refuses writes",
    "Client.close Watch.close Live.close Limiter.close NearCache.close Experiments.close Queue.stop "
    "Typed.encode Typed.decode Limiter.check_here NearCache.peek NearCache.clear override_flags": "they "
    "need no answer from the store",
}
WITHOUT_STORE = {"Pending", "Compare", "Cache", "Verdict", "Limiter", "LimitExceeded"}
"""Exported classes that never ask the store. `Limiter(kv)` has the methods of `AsyncLimiter`."""
FOR_ANNOTATIONS = {"BlockingLimiter", "CacheStats", "Exposure", "RequestLimiter", "Variant"}
"""Programs get or use these only through objects that have rows."""


def operations():
    found = {"gateway"}
    for package, names in ((client, client.__all__), (apps, [*apps.__all__, *apps._FIRST_USED])):
        for name in set(names) - WITHOUT_STORE - FOR_ANNOTATIONS:
            kind = getattr(package, name)
            has_methods = inspect.isclass(kind) and not issubclass(kind, Exception)
            members = inspect.getmembers(kind, inspect.isroutine) if has_methods else []
            public = {f"{name.removeprefix('Async')}.{each}" for each, _ in members if each[0] != "_"}
            found |= public or ({name} if package is apps else set())
    return found
