"""A test that takes `store` runs on three nodes, again while their leader is killed, and on a real etcd."""

from collections.abc import Callable
from typing import NamedTuple

import pytest

from tests.programs.stores import Nodes, RealEtcd, post


class Store(NamedTuple):
    addresses: list[str]
    follower: str
    """The address for a program that takes only one."""
    disturb: Callable[[], None]
    """The test calls this once, while its program is at work."""
    is_real: bool = False


@pytest.fixture(scope="package")
def nodes(tmp_path_factory):
    with Nodes(tmp_path_factory.mktemp("nodes")) as nodes:
        yield nodes


def pytest_generate_tests(metafunc):
    """The runs on a real etcd are marked `programs`. The others are `slow`, unless the whole test is
    marked."""
    if "store" in metafunc.fixturenames:
        marks = () if metafunc.definition.get_closest_marker("programs") else pytest.mark.slow
        ours = [pytest.param(name, marks=marks) for name in ("calm", "leader-killed")]
        real = pytest.param("real-etcd", marks=pytest.mark.programs)
        metafunc.parametrize("store", [*ours, real], indirect=True)


@pytest.fixture
def store(request, tmp_path):
    if request.param == "real-etcd":
        with RealEtcd(tmp_path) as etcd:
            yield Store(etcd.addresses, etcd.follower(), etcd.kill_leader, is_real=True)
        return
    nodes = request.getfixturevalue("nodes")
    nodes.heal()
    post(nodes.addresses[0], "/v3/kv/deleterange", {"key": "AA==", "range_end": "AA=="})
    disturb = nodes.kill_leader if request.param == "leader-killed" else lambda: None
    yield Store(nodes.addresses, nodes.follower(), disturb)
    nodes.cluster.complain_about_dead()
