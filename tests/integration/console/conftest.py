"""One furnished cluster and one browser for all files of this folder. Each test uses names of its own."""

import re

import pytest
from playwright.sync_api import expect

from tests.support.console import Api, chromium, furnish, furnish_redis
from tests.support.local_cluster import served_cluster
from tests.support.redis_nodes import url_of, wait_until_answering

PATIENCE_MS = 60_000


@pytest.fixture(scope="package")
def cluster(tmp_path_factory):
    with served_cluster(tmp_path_factory.mktemp("console"), shards=4, redis=True) as running:
        wait_until_answering(running.redis["n2"])
        furnish(Api(running.url("n2")))
        furnish_redis(url_of(running, "n2"))
        yield running


@pytest.fixture(scope="package")
def browser():
    expect.set_options(timeout=PATIENCE_MS)
    with chromium() as running:
        yield running


@pytest.fixture
def api(cluster):
    return Api(cluster.url("n2"))


@pytest.fixture
def page(browser, cluster):
    """A tab for n1. The test fails if a script throws, or if the content security policy blocks anything."""
    with browser.new_context(base_url=cluster.url("n1", "/ui/")) as context:
        context.set_default_timeout(PATIENCE_MS)
        tab, errors = context.new_page(), []
        tab.on("pageerror", lambda error: errors.append(error))
        tab.on(
            "console", lambda line: re.search("Security Policy|Trusted", line.text) and errors.append(line)
        )
        yield tab
    assert errors == []
