"""Every operation of an extension checks grants and sizes itself. No port takes part here."""

from collections.abc import Callable
from typing import Any

import pytest

from kvstore.base.config import Limits
from kvstore.errors import Denied, InvalidArgument, KvError, TooLarge, Unauthenticated
from kvstore.extensions.limits.requests import Allowance, OneCheck, Peek, Reset
from kvstore.wire.cache_messages import CachedDelete, CachedGet, CachedPut
from tests.support.api_node import ApiNode
from tests.support.service_calls import PlainContext, operations_of, outcome, promised
from tests.support.shares import few
from tests.support.users import as_user, secured

LIMITS = Limits()
ANN = OneCheck(user="ann")
DOCUMENTS = {
    "limits": ("/v1/limits/policies", "limit", b'{"by": "user", "rate": "9/s"}'),
    "caches": ("/v1/caches", "admin", b'{"capacity": "4MiB"}'),
    "experiments": ("/v1/experiments", "experiment", b'{"variants": {"a": 1}}'),
}

type Call = Callable[[Any, Any], Any]
"""Takes the object that has the operation, and the context."""

CASES: dict[str, tuple[str, Call]] = {
    "limits.check": ("limit", lambda s, c: s.check(c, ANN)),
    "limits.check_many": ("limit", lambda s, c: s.check_many(c, [ANN])),
    "limits.peek": ("limit", lambda s, c: s.peek(c, Peek(user="ann"))),
    "limits.reset": ("limit", lambda s, c: s.reset(c, Reset(policy="a", subject="user:ann"))),
    "limits.take_allowance": ("limit", lambda s, c: s.take_allowance(c, Allowance(policy="a", user="ann"))),
    "caches.describe": ("cache a", lambda s, c: s.describe(c, "a")),
    "caches.run_then": ("cache a", lambda s, c: promised(s.run_then, c, "a", CachedPut(b"k", b"v"))),
    "caches.run_batch_then": ("cache a", lambda s, c: promised(s.run_batch_then, c, "a", [CachedGet(b"k")])),
    "experiments.find": ("experiment", lambda s, c: s.find(c, b"a")),
    "experiments.evaluate_all": ("experiment", lambda s, c: s.evaluate_all(c, "ann", {})),
}
for kind, (_, grant, body) in DOCUMENTS.items():
    CASES |= {
        f"{kind}.documents.get": (grant, lambda s, c: s.get(c, b"a")),
        f"{kind}.documents.all": (grant, lambda s, c: s.all(c)),
        f"{kind}.documents.put": ("admin", lambda s, c, body=body: s.put(c, b"a", body)),
        f"{kind}.documents.delete": ("admin", lambda s, c: s.delete(c, b"a")),
    }


def subjects_of(node: ApiNode) -> dict[str, Any]:
    services = {prefix.decode().strip("_/"): each for prefix, each in node.api.service.extensions.items()}
    return services | {f"{name}.documents": each.documents for name, each in services.items()}


def with_documents(node: ApiNode, **headers: str) -> ApiNode:
    for path, _, body in DOCUMENTS.values():
        assert node.ask("PUT", f"{path}/a", body, **headers).status == 200
    return node


def called(node: ApiNode, user: str | None, subject: str, call: Call) -> Any:
    node.router.calls.clear()
    return outcome(node, lambda: call(subjects_of(node)[subject], PlainContext(node, user)))


def test_every_operation_has_a_case() -> None:
    subjects = subjects_of(ApiNode())
    assert {f"{name}.{each}" for name in subjects for each in operations_of(subjects[name])} == CASES.keys()


@pytest.mark.parametrize("name", few(CASES, 4))
def test_an_operation_needs_its_grant(name: str) -> None:
    (grant, call), subject = CASES[name], name.rpartition(".")[0]
    others = sorted({"read", "write", "cache a", "cache b", "limit", "experiment"} - {grant})
    node = with_documents(secured(ann=grant, bob=others), **as_user("root"))
    for user, error in ((None, Unauthenticated), ("bob", Denied)):
        assert isinstance(called(node, user, subject, call), error)
        assert node.router.calls == []
    assert not isinstance(called(node, "ann", subject, call), Exception)


@pytest.mark.parametrize("is_batch", [False, True])
@pytest.mark.parametrize(
    ("op", "error"),
    [
        (CachedGet(b"k" * (LIMITS.key_bytes_max + 1)), TooLarge),
        (CachedDelete(b""), InvalidArgument),
        (CachedPut(b"k", b"v" * (LIMITS.value_bytes_max + 1)), TooLarge),
        (CachedPut(b"k", b"", "a/b\r\nX: y"), InvalidArgument),
        (CachedPut(b"k", b"", None, LIMITS.ttl_ms_max + 1), InvalidArgument),
    ],
)
def test_an_entry_is_checked(op: Any, error: type[KvError], is_batch: bool) -> None:
    async def call(caches: Any, context: Any) -> Any:
        if is_batch:
            return (await promised(caches.run_batch_then, context, "a", [op])).outcomes[0]
        return await promised(caches.run_then, context, "a", op)

    node = with_documents(ApiNode())
    assert isinstance(called(node, None, "caches", call), error)
    assert node.router.calls == []


def batch_of(*ops: Any) -> Call:
    return lambda s, c: promised(s.run_batch_then, c, "a", ops)


SIZES: dict[str, tuple[int, str, Call]] = {
    "checks_max": (2, "limits", lambda s, c: s.check_many(c, [ANN] * 3)),
    "check_counters_max": (2, "limits", lambda s, c: s.check_many(c, [ANN] * 3)),
    "check_patterns_max": (100, "limits", lambda s, c: s.check(c, OneCheck(endpoint="/" + "a" * 200))),
    "batch_ops_max": (2, "caches", batch_of(*[CachedGet(b"k")] * 3)),
    "batch_bytes_max": (2 << 20, "caches", batch_of(*[CachedPut(b"k", b"v" * 900_000)] * 3)),
    "evaluation_bytes_max": (2, "experiments", lambda s, c: s.evaluate_all(c, "ann", {})),
    "value_bytes_max": (1024, "limits.documents", lambda s, c: s.put(c, b"b", b" " * 3000)),
    "body_objects_max": (9, "limits.documents", lambda s, c: s.put(c, b"b", b"[" * 10 + b"]" * 10)),
    "policies_max": (1, "limits.documents", lambda s, c: s.put(c, b"b", DOCUMENTS["limits"][2])),
}


@pytest.mark.parametrize("setting", SIZES)
def test_a_size_limit_is_enforced(setting: str) -> None:
    allowed, subject, call = SIZES[setting]
    refusal = called(with_documents(ApiNode(limits=Limits(**{setting: allowed}))), None, subject, call)
    assert isinstance(refusal, TooLarge)
    assert refusal.fields["limit"] == setting
