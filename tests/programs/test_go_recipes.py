"""The recipes of etcd's Go client."""

import re

import pytest

from chaos.targets.local import LocalCluster
from tests.programs import installed
from tests.programs.clients import Recipes
from tests.programs.running import output_of
from tests.programs.stores import Nodes, RealEtcd


def test_mutex_and_election_exclude_and_stm_keeps_its_sum(store):
    with Recipes(store.addresses) as recipes:
        recipes.go_on()
        store.disturb()
        recipes.go_on()


class FourNodes(Nodes):
    """One leads the shard of etcd's keys, two follow, and one has no replica of it."""

    def _new_cluster(self, name, shards):
        return LocalCluster(self._directory / name, 4, shards, self.settings, etcd=True)


@pytest.mark.slow
def test_each_recipe_sees_at_any_node_what_it_sees_at_etcd(tmp_path):
    program = installed.member()
    with RealEtcd(tmp_path) as etcd:
        # etcd sends an event just before its revision can be read, so its mirror sometimes misses a round.
        expected = re.sub(r"mirror \d+", "mirror 50", output_of(program, etcd.follower()))
    assert expected.split()[1::2] == ["50"] * 10
    with FourNodes(tmp_path) as nodes:
        assert len(nodes._explain()["replicas"]) == 3
        assert [output_of(program, address) for address in nodes.addresses] == [expected] * 4
