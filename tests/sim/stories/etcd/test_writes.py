"""A write through the etcd port outlives its shard's leader, and is applied once. So do reads."""

from unittest.mock import patch

import pytest

from kvstore.ports.etcd.api.methods import METHODS
from kvstore.ports.etcd.dispatch import EtcdPort
from kvstore.store.etcd import pages
from tests.sim.stages.script import N1, N2, N3, Script
from tests.support.etcd_calls import LocalCall, result_of


def start(script: Script, name: str, **fields) -> LocalCall:
    return LocalCall(EtcdPort(script.process(N2).etcd.service), name, METHODS[name].request(**fields))


def test_a_put_that_its_leader_commits_but_never_answers_succeeds_once() -> None:
    script = Script()
    script.start()
    script.lead(N1, 0)
    script.run(1.5)
    result_of(script, start(script, "Put", key=b"a"))
    script.cut(N1, N2)
    put = start(script, "Put", key=b"a")
    script.run_until(lambda: script.replica(N1).machine.revision == 3, 1.0, "the put is applied")
    script.kill(N1)
    script.mend()
    assert result_of(script, put).header.revision == 3, "applied twice"
    assert script.leader() in (N2, N3)
    assert result_of(script, start(script, "Range", key=b"a")).kvs[0].version == 2, "applied twice"
    script.check()


def test_a_serializable_range_finds_a_revision_that_its_node_has_not_yet_heard_of() -> None:
    script = Script()
    script.start()
    script.lead(N1, 0)
    script.run(1.5)
    result_of(script, start(script, "Put", key=b"a", value=b"old"))
    script.cut(N1, N2)
    put = LocalCall(EtcdPort(script.process(N1).etcd.service), "Put", METHODS["Put"].request(key=b"a"))
    revision = result_of(script, put).header.revision
    read = start(script, "Range", key=b"a", revision=revision, serializable=True)
    script.mend()
    assert result_of(script, read).kvs[0].mod_revision == revision


@pytest.mark.slow
def test_long_ranges_that_wait_in_line_outlast_their_leader() -> None:
    script = Script()
    script.start()
    script.lead(N1, 0)
    script.run(1.5)
    result_of(script, start(script, "Txn", success=[{"request_put": {"key": b"%d" % n}} for n in range(50)]))
    with patch.object(pages, "PAGE_COST_MAX", 10):
        reads = [start(script, "Range", key=b"\0", range_end=b"\0") for _ in range(12)]
        for read in reads[6:]:
            read.has_room = False
        script.run(0.5)
        assert [each.is_ended for each in reads] == [True] * 6 + [False] * 6, "the line is stuck"
        script.kill(N1)
        script.run(6.0)
        for read in reads[6:]:
            read.has_room = True
        assert [len(result_of(script, each).kvs) for each in reads] == [50] * 12
    script.check()
