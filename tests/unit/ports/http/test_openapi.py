"""The OpenAPI document matches the node's requests and answers, since clients are generated from it."""

from typing import Any

import jsonschema
import msgspec
import pytest

from kvstore.base.encoding import bodies, txn_bodies
from tests.support.api_node import ApiNode

ASKED: list[tuple[str, str, str, Any]] = [
    ("PUT", "/v1/kv/a?prev=1", "/v1/kv/{key}", None),
    ("PUT", "/v1/kv/a?prev=1", "/v1/kv/{key}", None),
    ("POST", "/v1/kv/n?op=incr", "/v1/kv/{key}", {"by": 5, "min": None}),
    ("DELETE", "/v1/kv/b?prev=1", "/v1/kv/{key}", None),
    ("GET", "/v1/kv/absent", "/v1/kv/{key}", None),
    ("PUT", "/v1/kv/a?lease=gone", "/v1/kv/{key}", None),
    ("GET", "/v1/kv", "/v1/kv", None),
    (
        "POST",
        "/v1/batch",
        "/v1/batch",
        {
            "ops": [
                {"op": "put", "key": "a", "value": "1", "ttl": "30s", "prev": True},
                {"op": "put", "key": "a", "value": "1", "ttl": 30.5, "if_revision": 99},
                {"op": "incr", "key": "n"},
                {"op": "get", "key": "absent"},
                {"op": "delete", "key": "a", "prev": True},
            ]
        },
    ),
    (
        "POST",
        "/v1/txn",
        "/v1/txn",
        {"if": [{"key": "n", "version": {"ge": 0}}], "then": [{"op": "incr", "key": "n"}]},
    ),
    ("POST", "/v1/leases", "/v1/leases", {"ttl": 10, "id": "mine"}),
    ("GET", "/v1/leases", "/v1/leases", None),
    ("GET", "/v1/leases/mine", "/v1/leases/{id}", None),
    ("POST", "/v1/locks/jobs", "/v1/locks/{name}", {"ttl": "10s", "wait": 0}),
    ("GET", "/v1/locks/jobs", "/v1/locks/{name}", None),
    ("GET", "/v1/elections/jobs", "/v1/elections/{name}", None),
    ("GET", "/readyz?verbose=true", "/readyz", None),
    ("GET", "/v1/shards", "/v1/shards", None),
    ("GET", "/v1/nodes", "/v1/nodes", None),
    ("GET", "/v1/cluster", "/v1/cluster", None),
    ("GET", "/v1/routes", "/v1/routes", None),
    ("GET", "/v1/info", "/v1/info", None),
]


@pytest.fixture(scope="module")
def document() -> Any:
    return ApiNode().ask("GET", "/v1/openapi.json").content


def names_of(*structs: type[msgspec.Struct]) -> set[str]:
    return {field.encode_name for struct in structs for field in msgspec.structs.fields(struct)}


@pytest.mark.slow
def test_the_document_is_valid_openapi(document: Any) -> None:
    from openapi_spec_validator import validate  # slow to import

    validate(document)


def test_operations_are_described_with_the_fields_that_are_understood(document: Any) -> None:
    schemas = document["components"]["schemas"]
    ops = schemas["Batch"]["properties"]["ops"]["items"]
    of_txn = schemas["Txn"]["properties"]["then"]["items"]
    assert of_txn["discriminator"]["mapping"].keys() == {*ops["discriminator"]["mapping"], "enqueue", "ack"}
    assert ops["discriminator"]["mapping"].keys() == {"put", "get", "delete", "incr"}
    assert schemas["BatchPut"]["properties"].keys() == names_of(bodies.BatchPut) | {"op"}
    assert schemas["Txn"]["properties"].keys() == names_of(txn_bodies.Txn)


def test_values_are_described_as_bytes_of_any_type(document: Any) -> None:
    """Given `*/*` or `text`, a generated client would send values as JSON, including the quotes."""
    key = document["paths"]["/v1/kv/{key}"]
    for part in (key["put"]["requestBody"], key["get"]["responses"]["200"]):
        assert part["content"] == {
            "application/octet-stream": {"schema": {"type": "string", "format": "binary"}}
        }
    assert "307" in key["put"]["responses"]
    assert "content" not in key["head"]["responses"]["404"]


def test_what_is_sent_and_answered_fits_its_schema(document: Any) -> None:
    node = ApiNode()

    def check(content: Any, described: Any) -> None:
        schema = next(iter(described["content"].values()))["schema"]
        jsonschema.validate(content, schema | {"components": document["components"]})

    for method, target, path, body in ASKED:
        operation = document["paths"][path][method.lower()]
        if body is None:
            reply = node.ask(method, target)
        else:
            check(body, operation["requestBody"])
            reply = node.ask_json(method, target, body)
        check(reply.content, operation["responses"][str(reply.status)])
