"""A pytest plugin for the releases' tests of kvctl, which take one look at a demo and expect it healthy.

The balancer moves a new cluster's leaderships, and during a transfer its status is not "ok". Most tests of a
release are left out here, so that look comes right after the start.
"""

import json
import time
from urllib.request import urlopen

import pytest

REST_S = 6.0
"""Longer than an idle balancer waits between two checks."""


@pytest.fixture(autouse=True)
def _wait_for_leaders_to_rest(request):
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
