"""Near caches with real nodes that are killed."""

from __future__ import annotations

from pathlib import Path

import pytest

from kvstore.apps import NearCache
from kvstore.client import Client
from tests.support.local_cluster import served_cluster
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
