"""A crowd of lists holds up neither the event loop nor the reads of single keys."""

import pytest

from kvstore.node.replication.host import READS_S
from kvstore.store.etcd import tree
from kvstore.store.etcd.queries import EtcdRead
from kvstore.store.kv.queries import Get, Scan
from tests.sim.stages.etcd_ports import Stage
from tests.sim.stages.script import N1


@pytest.mark.parametrize("consistency", ["linearizable", "stale"])
@pytest.mark.parametrize("query", [Scan(b"", None, {}), EtcdRead(tree.packed(tree.Range(b"a", b"b")))])
def test_a_get_passes_the_lists_and_they_keep_their_order(monkeypatch, query, consistency):
    stage, served = Stage(), []
    backend = stage.ports[N1].service.backend
    now = backend.runtime.now
    monkeypatch.setattr(backend.runtime, "now", lambda: now() + len(served) * READS_S * 0.6)
    for name, each in (*enumerate([query] * 10), ("get", Get(b"k"))):
        backend.router.read_then(
            0, each, consistency, now() + 5, lambda _, error, name=name: served.append(error or name)
        )
    stage.run_until(lambda: len(served) == 11, 1.0, "all reads are served")
    assert served.index("get") <= 3
    assert [each for each in served if each != "get"] == list(range(10))
