"""Near caches with real nodes that are killed."""

import time
from collections.abc import Callable
from functools import partial
from pathlib import Path

import pytest

from kvstore.apps import NearCache
from kvstore.client import Client, Denied
from tests.support.local_cluster import kvctl, served_cluster
from tests.support.processes import until


@pytest.mark.slow
def test_what_is_kept_is_shown_while_its_leader_is_dead_and_changes_come_through(tmp_path: Path) -> None:
    with (
        served_cluster(tmp_path) as cluster,
        Client(*cluster.client.values(), timeout=30) as writer,
        Client(*cluster.client.values(), timeout=30) as reader,
        NearCache(reader, prefix="cfg/") as near,
    ):

        def wait_until_it_shows(value: bytes) -> None:
            cluster.wait_until(lambda: near.get("cfg/a") == value, 30, f"{value!r} is not shown")

        writer.put("cfg/a", "0")
        near.get("cfg/a")
        cluster.wait_until(lambda: near._copies.are_current, 30, "the watch has not begun")
        for number in range(1, 3):
            wait_until_it_shows(b"%d" % (number - 1))
            asked = near._copies.values.stats().misses
            leader = until(lambda: cluster.leader_of_key("cfg/a"))
            cluster.kill(leader)
            assert [near.get("cfg/a") for _ in range(100)] == [b"%d" % (number - 1)] * 100
            assert near._copies.values.stats().misses == asked
            writer.put("cfg/a", str(number))
            wait_until_it_shows(b"%d" % number)
            cluster.start(leader)
            cluster.wait_until_served(60)


@pytest.mark.slow
def test_the_grants_of_a_namespace_cover_the_markers_and_a_missing_one_is_named(tmp_path: Path) -> None:
    with served_cluster(tmp_path, shards=1) as cluster:
        kvctl(cluster, "role", "set", "shop", "read shop/", "write shop/").check_returncode()
        token = kvctl(cluster, "user", "add", "ann", "--role", "shop").stdout.strip()
        kvctl(cluster, "auth", "enable").check_returncode()
        with Client(*cluster.client.values(), timeout=30, token=token) as kv:

            def refusal(call: Callable[[str], object]) -> str | None:
                try:
                    call("shop/role/bob")
                except Denied as error:
                    return str(error)
                return None

            near = NearCache(kv, prefix="shop/role/")
            for call in (near.delete, lambda key: near.get_or_load(f"{key}{time.time()}", str)):
                assert "'read _loading/' and 'write _loading/'" in until(partial(refusal, call))
            for near, key in (
                (NearCache(kv.namespace("shop/"), prefix="role/"), "role/ann"),
                (NearCache(kv, prefix="shop/role/", markers="shop/loading/"), "shop/role/ann"),
            ):
                assert (near.get_or_load(key, lambda _: "admin"), near.delete(key)) == (b"admin", True)
