"""What `doctor` and the metrics say about broken links and dead nodes."""

import pytest

from kvstore.service.diagnosis import checks, links
from tests.sim.stages.script import N1, N2, N3, Script
from tests.sim.world.doctor import findings, sample, scrape


@pytest.mark.slow
@pytest.mark.parametrize(
    ("others", "named", "witness"),
    [((N2,), "n1 and n2", None), ((N2, N3), "n1 and every other node", "10.0.0.2:7400")],
)
def test_a_broken_link_is_not_taken_for_a_dead_node(others, named: str, witness: str | None) -> None:
    script = Script()
    script.start()
    script.run(1.0)
    script.part(N1, *others)
    script.run(8.0)
    found = findings(now := sample(script.cluster, N1))
    assert found["links"][1:3] == (checks.FAILED, f"no working link between {named}")
    assert found["nodes"].found == "all 3 are up"
    assert not [each for each in found.values() if "recover" in each.next or "start the" in each.next]
    assert now.cluster.health != "ok"
    assert links.better_witness(now) == witness


def test_a_dead_node_is_not_taken_for_broken_links() -> None:
    script = Script()
    script.start()
    script.lead(N1)
    script.run(1.0)
    assert scrape(script.process(N1)).of("kv_raft_live_voters")[0] == ({"shard": "0"}, 3)
    script.network.delays[N1, N2] = 0.04
    script.kill(N3)
    script.run(6.0)
    found = findings(now := sample(script.cluster, N1))
    assert (found["nodes"].found, found["links"].state) == ("down: n3", checks.OK)
    assert links.matrix(now)[N1] == {N2: pytest.approx(42, abs=3), N3: None}
    assert scrape(script.process(N1)).of("kv_peer_up") == [({"peer": N2}, 1), ({"peer": N3}, 0)]
    assert scrape(script.process(N1)).of("kv_raft_live_voters")[0] == ({"shard": "0"}, 2)
