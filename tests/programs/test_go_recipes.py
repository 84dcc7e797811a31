"""Mutex, Election and STM of etcd's Go client."""

from tests.programs.clients import Recipes


def test_mutex_and_election_exclude_and_stm_keeps_its_sum(store):
    with Recipes(store.addresses) as recipes:
        recipes.go_on()
        store.disturb()
        recipes.go_on()
