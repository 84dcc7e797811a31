"""The routes that add and remove nodes."""

import pytest

from tests.support.api_node import ApiNode


@pytest.fixture
def node() -> ApiNode:
    return ApiNode()


def test_a_node_is_expected_by_its_id(node: ApiNode) -> None:
    reply = node.ask("POST", "/v1/nodes", b'{"id": "n4"}')
    assert (reply.status, reply.content["join"]) == (201, "kvstored --join a:1 --node n4")


@pytest.mark.parametrize(
    "body",
    [b"", b"{}", b'{"id": ""}', b'{"id": "a b"}', b'{"id": "n4", "directory": "x"}', b'{"id": "n4", "x": 1}'],
)
def test_what_is_no_node_is_refused(node: ApiNode, body: bytes) -> None:
    node.problem(node.ask("POST", "/v1/nodes", body), 400, "invalid-argument")


@pytest.mark.parametrize(("moves", "status"), [(0, 200), (7, 202)])
def test_the_status_reports_whether_replicas_are_still_to_go(node: ApiNode, moves: int, status: int) -> None:
    node.view.moves_left = moves
    for method, target in (
        ("POST", "/v1/nodes/n3/drain"),
        ("DELETE", "/v1/nodes/n3"),
        ("DELETE", "/v1/nodes/n%33?dead=1"),
    ):
        reply = node.ask(method, target)
        assert (reply.status, reply.content) == (status, {"moves": moves})
    assert node.view.changes == [("drain", "n3"), ("remove", "n3"), ("give up", "n3")]


def test_a_drain_can_be_taken_back(node: ApiNode) -> None:
    node.view.moves_left = 7
    reply = node.ask("POST", "/v1/nodes/n3/drain?undo=1")
    assert (reply.status, reply.content, node.view.changes) == (200, {"moves": 0}, [("keep", "n3")])
