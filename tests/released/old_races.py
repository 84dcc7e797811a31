"""A pytest plugin that waits for the states which some tests of the releases reach only by chance."""

import json
import time
from urllib.request import urlopen

import pytest

REST_S = 6.0
"""Longer than an idle balancer waits between two checks."""


@pytest.fixture(autouse=True)
def _wait_for_leaders_to_rest(request):
    """The test takes one look at a demo and expects it healthy, which it is not while the balancer moves its
    leaderships. Most tests of a release are left out here, so that look comes right after the start."""
    if request.node.name != "test_the_cluster_can_be_looked_at_and_leaders_moved":
        return
    endpoint, *_ = request.getfixturevalue("demo").endpoints.split(",")
    known, changed_at = None, time.monotonic()
    while time.monotonic() - changed_at < REST_S:
        with urlopen(f"http://{endpoint}/v1/shards") as reply:
            leaders = [row["leader"] for row in json.load(reply)["shards"]]
        if leaders != known:
            known, changed_at = leaders, time.monotonic()
        time.sleep(0.1)


@pytest.fixture(autouse=True)
def _repeat_reads_until_they_share_a_request(request, monkeypatch):
    """Threads share one only if they start within 10 ms."""
    if request.node.originalname != "test_a_read_says_the_same_alone_and_with_others":
        return
    together = request.module.together

    def repeated(kind, cluster, calls):
        count = len(cluster.requests("POST", "/v1/batch"))
        for _ in range(20):
            outcomes = together(kind, cluster, calls)
            if len(calls) == 1 or len(cluster.requests("POST", "/v1/batch")) > count:
                break
            request.module.hold_first(cluster, "GET")
        return outcomes

    monkeypatch.setattr(request.module, "together", repeated)
