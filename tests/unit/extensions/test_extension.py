"""A new application needs only its own code, a line in `reserved.RESERVED` and a line in the registry."""

from collections import Counter
from typing import Any, TypedDict

import pytest

from kvstore import reserved
from kvstore.errors import NotFound
from kvstore.extensions import registry
from kvstore.extensions.extension import Extension, Metric
from kvstore.ports.http.exchange import Exchange
from kvstore.ports.http.routes import Routes
from kvstore.rules.access.grants import PLAIN, SCOPED, Grant, Rights
from kvstore.rules.documents import refuse
from kvstore.service import guard
from kvstore.service.backend import Backend
from kvstore.service.context import Context
from kvstore.service.documents.kind import DocumentKind
from kvstore.service.documents.operations import Documents
from tests.support.api_node import ApiNode
from tests.support.users import as_user, secured

GRANT = "gateway"
"""The kinds of grants are derived from `RESERVED` at import, so the example borrows an existing one."""


class Greeting(TypedDict):
    text: str


def normalize(document: Any) -> Greeting:
    return Greeting(text=document) if isinstance(document, str) else refuse("the greeting", "text", document)


class Greeter:
    def __init__(self, backend: Backend, documents: Documents[str]) -> None:
        self.documents = documents
        self.counts: Counter[tuple[str, ...]] = Counter()

    async def greet(self, context: Context, language: str) -> str:
        context.caller.use(GRANT)
        await self.documents.until_ready(context.deadline)
        if language not in self.documents.copy.active:
            raise NotFound(f"there is no greeting {language}")
        self.counts[(language,)] += 1
        return self.documents.copy.active[language]


routes = Routes()


@routes.add("POST", "/v1/greet/{language}", grant=GRANT, answers={200: ("", Greeting)})
async def greet(greeter: Greeter, exchange: Exchange, language: str) -> None:
    """Greet the caller."""
    exchange.reply(Greeting(text=await greeter.greet(exchange, language)))


GREETINGS = Extension(
    DocumentKind(b"_greetings/", GRANT, "greeting", "greetings", normalize, lambda _, it, __: it["text"]),
    schema=Greeting,
    service=Greeter,
    routes=routes,
    metrics=[Metric("kv_greetings_total", "Greetings.", ("language",), lambda greeter: greeter.counts)],
)


@pytest.fixture
def node(monkeypatch: pytest.MonkeyPatch) -> ApiNode:
    monkeypatch.setitem(reserved.RESERVED, b"_greetings/", reserved.Reservation(GRANT, "/v1/greetings"))
    # This list too is derived from `RESERVED` at import.
    monkeypatch.setattr(guard, "PROTECTED", (*reserved.PROTECTED, b"_greetings/"))
    monkeypatch.setattr(registry, "EXTENSIONS", (*registry.EXTENSIONS, GREETINGS))
    node = secured(ann=GRANT, bob="limit")
    assert node.ask_json("PUT", "/v1/greetings/de", "Hallo", **as_user("root")).content == {"text": "Hallo"}
    return node


def test_it_gets_documents(node: ApiNode) -> None:
    ann, root = as_user("ann"), as_user("root")
    assert node.ask("GET", "/v1/greetings", **ann).content == {"greetings": {"de": {"text": "Hallo"}}}
    assert node.ask("GET", "/v1/greetings/de", **ann).content == {"text": "Hallo"}
    node.problem(node.ask("GET", "/v1/greetings/de", **as_user("bob")), 403, "denied")
    node.problem(node.ask_json("PUT", "/v1/greetings/en", "Hi", **ann), 403, "denied")
    node.problem(node.ask_json("PUT", "/v1/greetings/en", 7, **root), 400, "invalid-argument")
    node.problem(node.put("_greetings/en", **root), 400, "invalid-argument")
    assert node.ask("DELETE", "/v1/greetings/de", **root).content["deleted"] == 1
    node.problem(node.ask("POST", "/v1/greet/de", **ann), 404, "not-found")


def test_it_gets_its_route_and_its_metric(node: ApiNode) -> None:
    assert node.ask("POST", "/v1/greet/de", **as_user("ann")).content == {"text": "Hallo"}
    assert b'kv_greetings_total{language="de"} 1.0' in node.ask("GET", "/metrics", **as_user("root")).body


@pytest.mark.slow
def test_it_is_described_in_openapi(node: ApiNode) -> None:
    document = node.ask("GET", "/v1/openapi.json", **as_user("ann")).content
    assert document["paths"]["/v1/greet/{language}"]["post"]["summary"] == "Greet the caller."
    assert document["paths"]["/v1/greetings/{name}"].keys() == {"get", "head", "put", "delete"}
    assert {"Greeting", "Greetings"} <= document["components"]["schemas"].keys()


def test_a_reserved_prefix_brings_the_grant_that_reads_it() -> None:
    for prefix, reservation in reserved.RESERVED.items():
        if reservation.grant not in (*SCOPED, "admin"):
            assert reservation.grant in PLAIN
            rights = Rights([Grant(reservation.grant)])
            assert [each for each in reserved.RESERVED if rights.may_read(each + b"a")] == [prefix]


def test_a_route_name_that_is_taken_stops_the_start(monkeypatch: pytest.MonkeyPatch) -> None:
    clashing = GREETINGS._replace(routes=[routes[0]._replace(name="get")])
    monkeypatch.setitem(reserved.RESERVED, b"_greetings/", reserved.Reservation(GRANT, "/v1/greetings"))
    monkeypatch.setattr(registry, "EXTENSIONS", (clashing,))
    with pytest.raises(AssertionError, match="two routes are called get"):
        ApiNode()
