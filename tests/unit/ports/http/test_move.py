import pytest

from kvstore.types import META_SHARD
from tests.support.api_node import ApiNode


@pytest.fixture
def node() -> ApiNode:
    return ApiNode()


def test_a_move_is_under_way_until_it_is_done(node: ApiNode) -> None:
    for status, is_done in ((202, False), (200, True)):
        reply = node.ask_json("POST", "/v1/shards/1/move", {"from": "n1", "to": "n4"})
        assert reply.status == status
        assert reply.content == {"shard": 1, "from": "n1", "to": "n4", "homes": ["n4"], "done": is_done}
    assert node.view.moves == [(1, "n1", "n4")] * 2


def test_the_meta_shard_has_a_name(node: ApiNode) -> None:
    assert node.ask_msgpack("POST", "/v1/shards/meta/move", {"from": "n1", "to": "n4"}).status == 202
    assert node.view.moves == [(META_SHARD, "n1", "n4")]


@pytest.mark.parametrize("body", [{}, {"to": "n4"}, {"from": "n1"}, {"from": 1, "to": "n4"}, []])
def test_a_body_of_another_shape_is_refused(node: ApiNode, body: object) -> None:
    node.problem(node.ask_json("POST", "/v1/shards/1/move", body), 400, "invalid-argument")
    node.problem(node.ask_json("POST", "/v1/shards/9/move", {"from": "n1", "to": "n4"}), 404, "not-found")
    assert node.view.moves == []


def test_the_body_is_not_described_by_the_schema_of_a_move_in_progress(node: ApiNode) -> None:
    document = node.ask("GET", "/v1/openapi.json").content
    content = document["paths"]["/v1/shards/{id}/move"]["post"]["requestBody"]["content"]
    schema = document["components"]["schemas"][content["application/json"]["schema"]["$ref"].split("/")[-1]]
    assert schema["required"] == ["from", "to"] == list(schema["properties"])
