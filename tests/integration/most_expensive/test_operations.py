"""The most expensive request of every operation is answered, or refused by the name of a limit, by nodes that
stay within 1 GiB, stay healthy, and start again after a kill. `-s` prints the peak of each."""

import os
import time
from contextlib import ExitStack
from functools import lru_cache

import pytest

from kvstore.base.config.settings import MIB
from kvstore.ports.etcd.api.methods import METHODS
from kvstore.ports.redis.engine.table import COMMANDS
from tests.integration.most_expensive import etcd_port, http_port, redis_port
from tests.integration.most_expensive.nodes import Size, capped_nodes

SMALL = Size(nodes=1, values=400, other_values=12, words=500)
FULL = Size(*map(int, os.environ.get("KVSTORE_FULL_SIZE", "3,1100,1100,500000").split(",")))
PORTS = {
    "http": (http_port, http_port.Http, http_port.routes),
    "etcd": (etcd_port, etcd_port.Etcd, lambda: METHODS),
    "redis": (redis_port, redis_port.Redis, lambda: [each.name for each in COMMANDS.values()]),
}


@pytest.mark.parametrize("port", PORTS)
def test_every_operation_has_a_case_or_a_reason_to_have_none(port):
    module, _, table = PORTS[port]
    covered = {name for case in module.CASES for name in case.operations}
    exempt = {name for names in module.EXEMPT for name in names.split()}
    assert covered ^ exempt == set(table())


@pytest.fixture(scope="module")
def nodes_for(tmp_path_factory):
    """The cases of one size and port share their nodes and data."""
    with ExitStack() as running:

        @lru_cache(1)
        def start(size, port):
            running.close()
            return running.enter_context(capped_nodes(tmp_path_factory.mktemp(port), size))

        yield start


def all_cases():
    for size, name, mark in ((SMALL, "small", pytest.mark.slow), (FULL, "full", pytest.mark.soak)):
        for port, (module, _, _) in PORTS.items():
            for case in (*module.CASES, None):
                label = f"{name}-{port}-{case.name if case else 'restart'}"
                yield pytest.param(
                    size, port, case, id=label, marks=mark if case else [mark, pytest.mark.always]
                )


@pytest.mark.timeout(3600)
@pytest.mark.parametrize(("size", "port", "case"), list(all_cases()))
def test_nodes_bear_the_most_expensive_request(nodes_for, size, port, case, request):
    nodes = nodes_for(size, port)
    began = time.monotonic()
    peak = nodes.run(case, PORTS[port][1]) if case else nodes.restart()
    figures = f"{peak // MIB:5} MiB {time.monotonic() - began:6.1f} s"
    print(f"\n{request.node.callspec.id:55} {figures}  {', '.join(sorted(nodes.refusals))}", end=" ")
