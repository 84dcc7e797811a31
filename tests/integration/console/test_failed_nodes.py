"""What the overview, the activity and the audit log say of nodes that are frozen or have restarted."""

import re

import pytest
from playwright.sync_api import expect

from tests.support.console import CHROMIUM, Api, put, shows
from tests.support.local_cluster import served_cluster

pytestmark = [pytest.mark.slow, pytest.mark.skipif(not CHROMIUM, reason="needs chromium")]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    """A failure would empty the caches of the shared cluster."""
    with served_cluster(tmp_path_factory.mktemp("failed"), shards=1) as running:
        yield running


def test_a_frozen_node_is_only_down_and_without_a_majority_the_activity_is_still_shown(page, cluster):
    own = Api(cluster.url("n1"))

    def lacks_entries():
        put(own, b"unseen", b"x" * 100_000)
        row = own("GET", "/v1/cluster")
        return row["nodes_down"] == ["n3"] and "n3" in [each["node"] for each in row.get("behind", [])]

    cluster.pause("n3")
    try:
        cluster.wait_until(lambda: own("GET", "/v1/cluster")["nodes_down"] == ["n3"], 60, "n3 is not down")
        cluster.wait_until_served(60, ["n1", "n2"])
        cluster.wait_until(lacks_entries, 60, "n3 is not behind", 0.5)
        page.goto("#/overview")
        expect(page.locator(".health")).to_contain_text("2 of 3 nodes up")
        assert "n3 lacks" not in page.locator(".health").inner_text()
        cluster.pause("n2")
        page.goto("#/activity")
        shows(page, "did not answer: n2, n3")
        page.reload()
        shows(page, "The quotas cannot be read: no majority of the nodes answers.")
        shows(page, "Slow requests")
        expect(page.locator(".errors")).to_be_empty()
    finally:
        for name in sorted(cluster.paused):
            cluster.resume(name)
        cluster.wait_until_served(60)


def test_a_restarted_node_is_named_first_as_lacking_older_lines(page, cluster):
    Api(cluster.url("n3"))("DELETE", "/v1/experiments/forgotten")
    cluster.restart("n3")
    cluster.wait_until_served(60)
    page.goto("#/audit?match=forgotten")
    shows(page, "No line contains forgotten.")
    expect(page.locator("main")).to_contain_text(re.compile(r"none from before its start: n3 [^,]+ ago, n"))
