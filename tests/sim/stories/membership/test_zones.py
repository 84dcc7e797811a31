"""A cluster survives the loss of any zone, or says which zone it depends on."""

import json
from typing import Any
from unittest.mock import patch

import pytest
from msgspec.structs import replace

from kvstore.base.config import Config
from kvstore.base.config.settings import PlacementSettings
from kvstore.node.boot import agreement, founding
from kvstore.node.telemetry.metrics import NodeMetrics
from kvstore.placement import plan_placement
from kvstore.server.scrape import fill_risks
from kvstore.types import META_SHARD
from kvstore.wire.boot_messages import Proposal
from tests.sim.checks.at_rest import desired_nodes_of, unrest
from tests.sim.stages.script import N1, Script

WITHOUT = {"zones_first": False}


class Zoned(Script):
    """`zones` and `hosts` have a letter for each node."""

    def __init__(self, zones: str, hosts: str = "123456", **options: Any) -> None:
        def edit(config: Config) -> Config:
            labels = zip(config.nodes, zones, hosts, strict=False)
            nodes = tuple(replace(node, zone=zone, host=host) for node, zone, host in labels)
            return replace(config, nodes=nodes, placement=PlacementSettings())

        super().__init__(nodes=len(zones), shards=4, edit=edit, **options)
        self.zone = {node.id: node.zone for node in self.cluster.config.nodes}
        self.start()
        self.rest()

    def call(self, method: str, path: str, **body: object) -> Any:
        return json.loads(self.ask(N1, method, path, json.dumps(body).encode() if body else b"").body)

    def rest(self) -> None:
        self.run(2.0)
        self.world.run_while(lambda: bool(unrest(self.cluster)), 120.0, 0.5)
        assert not unrest(self.cluster)

    def vital_zones(self) -> set[str]:
        spreads = [[*map(self.zone.get, nodes)] for nodes in desired_nodes_of(self.cluster).values()]
        return {zone for zones in spreads for zone in zones if 2 * zones.count(zone) > len(zones)}

    def findings(self) -> dict[str, dict[str, str]]:
        rows = self.call("GET", "/v1/overview")["findings"]
        return {row["check"]: row for row in rows if row["check"] in ("zones", "machines")}

    def at_risk(self) -> set[tuple[str, str]]:
        metrics, found = NodeMetrics(node=N1), set()
        for process in self.cluster.processes.values():
            fill_risks(metrics, process.node)
            found |= metrics.shards_at_risk.cells.keys()
        return found


def test_a_new_cluster_in_uneven_zones_survives_the_loss_of_each() -> None:
    script = Zoned("aabbc")
    assert not script.vital_zones(), "a zone holds a majority"
    assert (script.findings()["zones"]["state"], script.at_risk()) == ("ok", set())
    for zone in "abc":
        lost = [node for node in script.zone if script.zone[node] == zone]
        script.kill(*lost)
        script.run(4.0)
        script.fill(min(script.cluster.processes), 12)
        script.start(*lost)
        script.run(2.0)
    script.check()


@pytest.mark.slow
def test_zones_stay_first_through_a_split_and_changes_of_replication() -> None:
    script = Zoned("aaabbc")
    script.split(8)
    for replication in (5, 3):
        script.set_cluster(replication=replication)
        script.rest()
        assert not script.vital_zones()


@pytest.mark.slow
def test_a_cluster_without_zones_first_warns_and_moves_nothing_until_it_is_told_to() -> None:
    with (
        patch.object(
            founding, "plan_placement", lambda *given, **how: plan_placement(*given, **how | WITHOUT)
        ),
        patch.object(agreement, "Proposal", lambda *given, **how: Proposal(*given, **how | WITHOUT)),
    ):
        script = Zoned("aabbc")
    placed, vital = desired_nodes_of(script.cluster), script.vital_zones()
    assert script.at_risk() == {("zone", zone) for zone in vital} != set()
    script.kill(*script.zone)
    script.start()
    script.run(6.0)
    finding, plan = script.findings()["zones"], script.call("GET", "/v1/cluster/plan?zones_first=1")
    assert (finding["state"], finding["next"]) == ("warning", "kvctl cluster zones-first")
    assert {zone for zone in "abc" if f"zone {zone} would stop" in finding["found"]} == vital
    assert desired_nodes_of(script.cluster) == placed

    script.set_cluster(zones_first=True)
    script.rest()
    moved = [
        shard for shard, nodes in desired_nodes_of(script.cluster).items() if {*nodes} != {*placed[shard]}
    ]
    assert sorted(moved) == [each["shard"] for each in plan["moves"]]
    assert (script.vital_zones(), script.at_risk(), plan["risks"]) == (set(), set(), [])


@pytest.mark.slow
def test_a_preview_warns_and_refuses_like_the_change_and_moves_nothing() -> None:
    script = Zoned("aabc")
    placed = desired_nodes_of(script.cluster)
    [target] = {"n1", "n2"}.difference(placed[0])
    plan = script.call("GET", f"/v1/cluster/plan?shard=0&from=n4&to={target}")
    assert plan["moves"] == [{"shard": 0, "from": ["n4"], "to": [target]}]
    assert plan["new_risks"] == ["the loss of zone a would stop shard 0"]
    for query in ("shard=0", "shard=0&from=n4&to=n3", f"shard=0&from=n4&to={target}&without=n3"):
        assert script.call("GET", f"/v1/cluster/plan?{query}")["status"] == 400
    assert script.call("GET", "/v1/cluster/plan?shard=9&from=n4&to=n1")["status"] == 404
    assert desired_nodes_of(script.cluster) == placed
    script.call("POST", "/v1/nodes/n2/drain")
    script.run(1.0)
    assert "add a node first" in script.call("GET", "/v1/cluster/plan?without=n3")["detail"]


@pytest.mark.slow
def test_the_preview_of_a_removal_does_not_count_on_a_node_that_is_down() -> None:
    script = Zoned("aabcc")
    assert not script.call("GET", "/v1/cluster/plan?without=n4")["risks"]
    script.kill("n5")
    script.run(5.0)
    plan = script.call("GET", "/v1/cluster/plan?without=n4")
    risk = "the loss of zone a would stop shard 0, 1, 2, 3, meta, unless you start n5"
    assert plan["risks"] == plan["new_risks"] == [risk]


@pytest.mark.slow
def test_a_manual_move_into_one_zone_warns_ends_visibly_and_is_undone() -> None:
    script = Zoned("aabc")
    [target] = {"n1", "n2"}.difference(desired_nodes_of(script.cluster)[0])
    answer = script.call("POST", "/v1/shards/0/move", **{"from": "n4", "to": target})
    assert answer["warnings"][0] == "after this move, the loss of zone a would stop shard 0"
    assert "spread this shard again" in answer["warnings"][1]
    assert script.world.run_while(lambda: script.at_risk() != {("zone", "a")}, 20.0, 0.1)
    balancer = script.process(script.leader(META_SHARD)).node.control.balancer
    if balancer._timer is not None:
        balancer._timer.cancel()
        balancer._check()
    script.run(0.8)
    assert script.vital_zones() == {"a"}
    script.rest()
    assert not script.vital_zones()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("zones", "hosts", "replication", "named"),
    [
        ("aab", "123", 3, {("zone", "a")}),
        ("aaa", "112", 3, {("machine", "1")}),
        ("aaa", "123", 3, set()),
        ("aab", "111", 3, set()),
        ("aab", "112", 1, set()),
    ],
)
def test_a_layout_that_cannot_be_safe_is_named_unless_it_is_meant_so(
    zones, hosts, replication, named
) -> None:
    script = Zoned(zones, hosts, replication=replication)
    assert script.at_risk() == named
    assert [(each["found"], each["next"].partition(":")[0]) for each in script.findings().values()] == [
        (f"the loss of {kind} {name} would stop shard 0, 1, 2, 3, meta", f"add nodes to other {kind}s")
        for kind, name in named
    ]
