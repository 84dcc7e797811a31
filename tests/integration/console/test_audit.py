"""The console's page of the audit log."""

import pytest
from playwright.sync_api import expect

from tests.support.console import CHROMIUM, Api, press, row_with, shows

pytestmark = [pytest.mark.slow, pytest.mark.skipif(not CHROMIUM, reason="needs chromium")]


def search(page, text):
    page.get_by_label("Search").fill(text)
    press(page, "Show")


def test_a_list_that_is_cut_says_so_and_leads_to_the_rest(page, api):
    for number in range(130):
        api("DELETE", f"/v1/experiments/numbered-{number}")
    page.goto("#/audit?match=numbered-")
    shows(page, "These are the newest 100 lines.")
    page.get_by_role("link", name="Show older lines").click()
    expect(row_with(page, "subject=numbered-")).to_have_count(130)
    expect(page.locator("main")).not_to_contain_text("These are the newest")


def test_lines_are_found_by_node_by_anonymous_and_by_a_key_below_a_deleted_prefix(page, cluster):
    Api(cluster.url("n3"))("DELETE", "/v1/kv?confirm=*&prefix=wiped%0A/")
    page.goto("#/audit")
    for text in ("n3", "anonymous", r"wiped\n/", r"wiped\n/42"):
        search(page, "absent-text")
        shows(page, "No line contains absent-text.")
        search(page, text)
        expect(row_with(page, r"delete range prefix=wiped\n/ deleted=0")).to_have_count(1)
