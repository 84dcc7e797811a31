"""A bounded number of scans run at once. Those that wait for a leader do not hold up those that need none."""

from itertools import permutations
from unittest.mock import patch

from kvstore.service.keys.scans import RUNNING_MAX
from tests.sim.stages.script import N1, N2, N3, Script

SCAN = "/v1/kv?prefix=k"
STALE = f"{SCAN}&consistency=stale"


def with_n2_cut_off():
    script = Script(shards=1)
    script.start()
    script.lead(N1)
    script.fill(N1, 3)
    script.run(2)
    script.part(N2)
    script.run(2)
    return script


def test_a_node_that_is_cut_off_serves_the_scans_that_accept_its_age():
    script = with_n2_cut_off()
    for target in (SCAN, f"{STALE}&max_staleness=1.5") * RUNNING_MAX:
        script.send(N2, "GET", target)
    scans = [script.send(N2, "GET", STALE + bound) for bound in ("", "&max_staleness=4")]
    script.run(0.2)
    assert [each.status for each in scans] == [200, 200], "stale scans wait for a leader"


def test_scans_that_differ_in_their_staleness_share_the_bound():
    script = with_n2_cut_off()
    router = script.process(N2).node.router
    with patch.object(router, "read", wraps=router.read) as read:
        crowd = [script.send(N2, "GET", f"{STALE}&max_staleness={ms}ms") for ms in range(2 * RUNNING_MAX)]
        script.run(0.2)
    assert sum("stale" in each.args for each in read.call_args_list) == RUNNING_MAX, "too many scans run"
    script.mend()
    script.run(3)
    assert {each.status for each in crowd} == {200}, "the line stands still"


def test_over_a_far_link_more_scans_share_a_round_trip():
    script = Script(shards=1)
    script.network.delays.update(dict.fromkeys(permutations((N1, N2, N3), 2), 0.075))
    script.start()
    script.lead(N1)
    script.run(2)
    crowd = [script.send(N2, "GET", SCAN) for _ in range(4 * RUNNING_MAX)]
    script.run(0.4)
    assert all(each.response and each.status == 200 for each in crowd)
