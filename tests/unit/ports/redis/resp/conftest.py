import pytest

from tests.unit.ports.redis.resp.nodes import PortNode


@pytest.fixture
def node():
    return PortNode()


@pytest.fixture
def client(node):
    return node.client()
