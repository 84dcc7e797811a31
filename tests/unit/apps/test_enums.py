"""Wherever text is accepted, a member of a `(str, Enum)` means its value.

Each program runs twice: as it is written, and with such a member in place of each of its texts."""

import ast
from enum import Enum

import pytest
from django.utils.functional import SimpleLazyObject
from werkzeug.local import LocalProxy

from kvstore import apps
from kvstore.client import AsyncClient, Client, op, when
from tests.support.either_client import client_of
from tests.support.live_cluster import LiveCluster

CLIENT = """
kv.put("k", "v", ttl="1h", content_type="text/plain", timeout="1m")
kv.get("k", consistency="stale", max_staleness="1m").content_type
kv.incr("n", ttl="1h"), kv.touch("n", "2h"), kv.wait_for("n", wait="1s").value, kv.explain("n")["shard"]
[each.key for each in kv.scan(start="a", end="z", consistency="lease")], kv.count(prefix="k")
kv.commit([when("k").value.eq("v")], [op.put("t", "1", content_type="a/b"), op.enqueue("q", "1")]).succeeded
[each.value for each in kv.get_all("k", "t")], kv.delete("t"), kv.delete_range("n")
kv.fetch("PUT", "/v1/caches/made", {"capacity": "1MiB"})
kv.namespace("a/").put("k", "v"), kv.namespace("a/").queue("q").put("v")
kv.typed(dict[str, str]).put("d", {"a": "b"}), kv.typed(str).update("s", lambda old: "new", default="old")
with kv.batch() as batch: batch.put("b", "1", content_type="a/b")
with kv.txn() as t: t.put("x", t.get("k").value); t.incr("y"); t.enqueue("q", "2")
with kv.watch(keys=["k"], snapshot=True) as watch: note(next(watch).items[0].key)
with kv.grant("1m", id="mine"): kv.put("l", "v", lease="mine"); note(kv.lease_info("mine").keys)
with kv.namespace("a/").lock("l", ttl="1m", value="me"): note(kv.count(prefix="_locks/a/l"))
with kv.elect("e", "me", wait="1m"): note(kv.leader("e").value)
kv.queue("q").take(wait="1s").ack(), [each.name for each in kv.queues("q")]
"""
APPS = """
kv.fetch("PUT", "/v1/caches/pages", {"capacity": "1MiB"})
caches = [apps.SharedCache(kv, "pages", replicated=each, ttl="1h", on_outage="closed") for each in (0, 1)]
for cache in [*caches, apps.Cache(9, policy="sieve", ttl="1h")]:
    cache.clear(), cache.put("k", "v", ttl="1h")
    upper = cache.cached(name="upper", ttl="1h")(lambda text: text.upper())
    note((cache.get_many(["k"]), cache.get_or_load("l", lambda _: "v"), upper("a"), cache.forget(upper, "a")))
with apps.NearCache(kv, prefix="n/", outage="1m") as near: note(near.get_or_load("n/k", lambda _: "v"))
local = apps.Limiter({"rate": "1", "period": "hour", "algorithm": "fixed-window"}, on_full="closed")
local.allow("ann"), local.allow("ann"[:]), apps.Limiter("1/hour").allow("ann")
rates = {"tier:gold": 5, "user:bob": 7}
kv.fetch("PUT", "/v1/limits/policies/p", {"by": "user", "rate": "1/hour", "rates": rates, "endpoints": "/a"})
limiter = apps.Limiter(kv, without_policies="open")
limiter.check(user="ann", tier="gold", key="k", ip="::1", endpoint="GET /a").headers["RateLimit-Policy"]
limiter._has_policies.wait(60)
[limiter._limits.kind_of((user, "k", "::1", "/a", "gold")).matches for user in ("cy", "bob")]
kv.fetch("PUT", "/v1/experiments/e", {"variants": {"a": 1, "b": 1}, "target": {"land": {"eq": "de"}}})
flags = apps.Experiments(kv, on_outage="raise")
[flags.variant("e", user=user, land="de") for user in ("a", "b", "c", "d", "e", "f")]
with apps.override_flags({"e": "b"}): note(flags.variant("e", user="a"))
"""


def member(text):
    return Enum("Texts", {"MEMBER": text}, type=str).MEMBER


class Instrument(ast.NodeTransformer):
    def visit_Constant(self, node):
        return ast.Call(ast.Name("text", ast.Load()), [node], []) if isinstance(node.value, str) else node

    def visit_Module(self, node):
        for each in self.generic_visit(node).body:
            if isinstance(each, ast.Expr):
                each.value = ast.Call(ast.Name("note", ast.Load()), [each.value], [])
        return ast.fix_missing_locations(node)


def results_of(program, kind, text):
    results, code = [], compile(Instrument().visit(ast.parse(program)), "program", "exec")
    with LiveCluster() as cluster:
        with client_of(kind, *map(text, cluster.endpoints), timeout=text("1m"), token=text("t")) as kv:
            exec(code, {"kv": kv, "apps": apps, "op": op, "when": when, "text": text, "note": results.append})
        sent = [repr((each.method, each.target, each.headers, each.body)) for each in cluster.seen]
        assert [each for each in sent if "MEMBER" in each] == []
        return [*results, [*cluster.keys]]


@pytest.mark.parametrize(
    ("program", "kind"),
    [(CLIENT, Client), (CLIENT, AsyncClient), (APPS, Client)],
    ids=["blocking", "asyncio", "apps"],
)
def test_members_give_the_same_results_as_their_values(program, kind):
    assert results_of(program, kind, member) == results_of(program, kind, str)


@pytest.mark.parametrize("proxy", [SimpleLazyObject, LocalProxy])
def test_lazy_strings_are_text_too(proxy):
    program = """
kv.namespace("a/").queue("q").put("v"), kv.queue("a/q").length(), kv.put("k", "v", ttl="1h").version
apps.Cache(9, ttl="1h").put(1, 2), apps.Limiter(kv).check(user="ann").headers
with apps.override_flags(dict(e="b")): note(apps.Experiments(kv).variant(str("e"), user=1).name)
"""
    assert results_of(program, Client, lambda text: proxy(lambda: text)) == results_of(program, Client, str)
