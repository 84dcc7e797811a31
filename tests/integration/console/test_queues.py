"""The console's pages of queues, jobs and schedules."""

from urllib.parse import quote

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
    page.get_by_role("link", name="Previous page").click()
    expect(page.locator("tbody tr")).to_have_count(100)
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
    assert all("id" in line["facts"] for line in api("GET", "/v1/audit?match=graves")["lines"])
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


def cancel_button(page, value):
    return row_with(page, value).get_by_role("button", name="Cancel job")


def waiting_values(api, queue):
    return [each["value"] for each in api("GET", f"/v1/queues/{queue}/waiting")["items"]]


def test_a_refresh_moves_no_other_job_under_the_pointer(page, api):
    api("POST", "/v1/queues/aimed/batch", {"items": [{"value": f"job-{at}"} for at in range(4)]})
    page.goto("#/queue?name=aimed")
    cancel_button(page, "job-1").hover()
    api("POST", "/v1/queues/aimed/take?ttl=1h")
    shows(page, "Running 1")
    # When the next refresh begins, that with the new list has ended.
    with page.expect_request("**/v1/queues/aimed"):
        pass
    page.mouse.down()
    page.mouse.up()
    expect(page.get_by_role("dialog")).to_contain_text("(job-1)?")
    expect(row_with(page, "job-0")).to_have_count(0)
    press(page, "Delete job")
    expect(page.get_by_role("dialog")).to_have_count(0)
    assert waiting_values(api, "aimed") == ["job-2", "job-3"]


def test_the_focus_stays_with_its_job_and_ends_with_it(page, api):
    api("POST", "/v1/queues/focused/batch", {"items": [{"value": f"job-{at}"} for at in range(3)]})
    page.goto("#/queue?name=focused")
    cancel_button(page, "job-1").focus()
    api("POST", "/v1/queues/focused/take?ttl=1h")
    expect(row_with(page, "job-0")).to_have_count(0)
    expect(cancel_button(page, "job-1")).to_be_focused()
    api("POST", "/v1/queues/focused/take?ttl=1h")
    expect(row_with(page, "job-1")).to_have_count(0)
    expect(page.locator("tbody :focus")).to_have_count(0)


def test_a_queue_opens_on_the_job_that_waits_for_its_retry_and_says_why_it_failed(page, api):
    api("POST", "/v1/queues/retried/items", b"job")
    token = api("POST", "/v1/queues/retried/take")["token"]
    api("POST", f"/v1/queues/retried/{token}/release?delay=1h&error={quote(MARKUP, safe='')}")
    page.goto("#/queues?prefix=retried")
    page.get_by_role("link", name="retried").click()
    expect(page.locator("tbody tr")).to_contain_text(MARKUP)
    expect(page.locator(".tabs a")).to_have_text(["Waiting 0", "Running 0", "Delayed 1", "Dead 0"])


def test_a_schedule_says_when_no_program_declares_it(page, api):
    for name in ("kept", "left"):
        api("PUT", f"/v1/schedules/declared/{name}", {"every": "1h", "value": "v"})

    def forget_one(route):
        found = route.fetch().json()
        found["schedules"][1]["is_declared"] = False
        route.fulfill(json=found)

    # A node takes long to conclude that, and other tests cover it.
    page.route("**/v1/schedules?*", forget_one)
    page.goto("#/queues?prefix=declared&schedules=1")
    expect(row_with(page, "left")).to_contain_text("No running program declares it.")
    expect(row_with(page, "kept")).not_to_contain_text("No running program")
    for name in ("kept", "left"):
        api("DELETE", f"/v1/schedules/declared/{name}")
