"""A test that takes `server` runs on three nodes, again while their leader is killed, and on a real Redis."""

from collections.abc import Callable
from typing import NamedTuple

import pytest
import redis

from tests.programs.redis.servers import RedisNodes, real_redis, url_of


class Server(NamedTuple):
    address: str
    """Of a node that `disturb` spares."""
    disturb: Callable[[], None] = lambda: None
    """The test calls this once, while its program is at work."""

    @property
    def url(self):
        return url_of(self.address)


@pytest.fixture(scope="package")
def redis_nodes(tmp_path_factory):
    with RedisNodes(tmp_path_factory.mktemp("nodes")) as nodes:
        yield nodes


@pytest.fixture
def empty_nodes(redis_nodes):
    redis_nodes.heal()
    with redis.from_url(url_of(redis_nodes.follower())) as client:
        client.flushall()
    yield redis_nodes
    redis_nodes.cluster.complain_about_dead()


def pytest_generate_tests(metafunc):
    """The calm run is `slow`, unless the whole test is marked `programs`, like the other two."""
    if "server" in metafunc.fixturenames:
        others = [pytest.param(name, marks=pytest.mark.programs) for name in ("leader-killed", "real-redis")]
        marks = () if metafunc.definition.get_closest_marker("programs") else pytest.mark.slow
        calm = pytest.param("calm", marks=marks)
        metafunc.parametrize("server", [calm, *others], indirect=True)


@pytest.fixture
def server(request, tmp_path):
    if request.param == "real-redis":
        with real_redis(tmp_path) as real:
            yield Server(real.address)
        return
    nodes = request.getfixturevalue("empty_nodes")
    if request.param == "calm":
        yield Server(nodes.leader())
    else:
        yield Server(follower := nodes.follower(), lambda: nodes.kill_leader(follower))
