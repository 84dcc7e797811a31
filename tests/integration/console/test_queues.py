"""The console's pages of queues, jobs and schedules."""

import pytest
from playwright.sync_api import expect

from tests.support.console import CHROMIUM, MARKUP, bury, press, row_with, shows

pytestmark = [pytest.mark.slow, pytest.mark.skipif(not CHROMIUM, reason="needs chromium")]


def test_a_long_job_is_marked_as_cut_and_can_be_read_whole_and_so_can_its_error(page, api):
    value, error = "x" + "é" * 900 + MARKUP, "Traceback " + "in the middle " * 60 + "ValueError"
    bury(api, "long", value, error)
    page.goto("#/queue?name=long&dead=1")
    cells = page.locator("tbody").get_by_role("cell")
    expect(cells.nth(1)).to_have_text("x" + "é" * 99 + " … of 1.8 KiB Show all")
    expect(cells.nth(3)).to_have_text(error)
    expect(page.locator(".folded")).to_have_count(0)
    press(page, "Show all")
    expect(page.get_by_role("dialog").locator("pre")).to_have_text(value)


def test_waiting_jobs_come_in_pages_and_one_is_cancelled_only_if_it_has_not_started(page, api):
    api("POST", "/v1/queues/paged/batch", {"items": [{"value": f"job-{at:03}"} for at in range(102)]})
    page.goto("#/queues?prefix=paged")
    page.get_by_role("link", name="paged").click()
    expect(page.locator("tbody tr")).to_have_count(100)
    row_with(page, "job-000").get_by_role("button", name="Cancel job").click()
    expect(page.get_by_role("dialog").get_by_role("button")).to_have_text(["Close", "Delete job"])
    api("POST", "/v1/queues/paged/take?ttl=1h")
    press(page, "Delete job")
    expect(page.get_by_role("dialog")).to_contain_text("a worker has taken it")
    press(page, "Close")
    expect(row_with(page, "job-000")).to_have_count(0)
    page.get_by_role("link", name="Next page").click()
    expect(page.locator("tbody tr")).to_have_count(1)
    row_with(page, "job-101").get_by_role("button", name="Cancel job").click()
    press(page, "Delete job")
    shows(page, "No further waiting job follows the earlier pages.")
    counts = api("GET", "/v1/queues/paged")
    assert (counts["waiting"], counts["held"]) == (100, 1)
    api("DELETE", "/v1/queues/paged")


def test_dead_letters_are_retried_singly_or_all_and_discarded(page, api):
    for value in ("first", "second", "third", "fourth"):
        bury(api, "graves", value)
    page.goto("#/queue?name=graves&dead=1")
    for value, verb in (("first", "Retry"), ("second", "Discard")):
        row_with(page, value).get_by_role("button", name=verb).click()
        press(page, verb)
        expect(row_with(page, value)).to_have_count(0)
    assert [each["value"] for each in api("GET", "/v1/queues/graves/waiting")["items"]] == ["first"]
    press(page, "Retry all")
    press(page, "Retry all")
    expect(page.get_by_role("dialog")).to_contain_text("Put 2 jobs back.")
    shows(page, "This queue has no dead letters.")
    waiting = api("GET", "/v1/queues/graves/waiting")["items"]
    assert {each["value"] for each in waiting} == {"first", "third", "fourth"}


def test_a_retry_whose_answer_is_lost_says_so_and_can_be_repeated(page, api):
    bury(api, "unheard", "job")
    page.goto("#/queue?name=unheard&dead=1")
    page.route("**/retry?*", lambda route: (route.fetch(), route.abort()), times=1)
    press(page, "Retry")
    for outcome in ("may or may not have been made", "is no longer a dead letter"):
        page.get_by_role("dialog").get_by_role("button", name="Retry").click()
        expect(page.get_by_role("dialog")).to_contain_text(outcome)
    assert api("GET", "/v1/queues/unheard")["waiting"] == 1


def test_schedules_are_listed_and_removed(page, api):
    api("PUT", "/v1/schedules/timed%2Fa/odd", {"every": "3601s", "value": "v"})
    api(
        "PUT", "/v1/schedules/timed%2Fa/yearly", {"cron": "0 3 1 7 *", "timezone": "Asia/Tokyo", "value": "v"}
    )
    page.goto("#/queues?prefix=timed")
    page.get_by_role("link", name="Schedules").click()
    expect(row_with(page, "odd")).to_contain_text("every 3,601 s")
    expect(row_with(page, "yearly")).to_contain_text("0 3 1 7 * Asia/Tokyo")
    expect(row_with(page, "yearly")).to_contain_text("-06-30T18:00:00Z in ")
    row_with(page, "odd").get_by_role("button", name="Remove").click()
    press(page, "Remove")
    expect(row_with(page, "odd")).to_have_count(0)
    assert [each["name"] for each in api("GET", "/v1/schedules?prefix=timed")["schedules"]] == ["yearly"]
