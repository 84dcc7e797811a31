"""Scans that wait for a leader do not hold up those that need none."""

import pytest

from kvstore.service.keys.scan_line import RUNNING_MAX
from tests.sim.stages.script import N1, N2, Script


@pytest.mark.parametrize("waiting", ["", "&consistency=stale&max_staleness=0.5"])
def test_a_node_that_is_cut_off_serves_the_scans_that_accept_its_age(waiting):
    script = Script(shards=1)
    script.start()
    script.lead(N1)
    script.fill(N1, 3)
    script.run(2)
    script.part(N2)
    script.run(2)
    for _ in range(RUNNING_MAX):
        script.send(N2, "GET", f"/v1/kv?prefix=k{waiting}")
    for bound in ("", "&max_staleness=60"):
        began_s = script.process(N2).runtime.now()
        assert script.ask(N2, "GET", f"/v1/kv?prefix=k&consistency=stale{bound}").status == 200
        assert script.process(N2).runtime.now() - began_s < 0.2
