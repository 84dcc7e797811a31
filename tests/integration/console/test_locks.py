"""The console's page of locks and elections."""

import re
from concurrent.futures import ThreadPoolExecutor
from urllib.error import HTTPError

import pytest
from playwright.sync_api import expect

from tests.support.console import CHROMIUM, MARKUP, press, row_with

pytestmark = [pytest.mark.slow, pytest.mark.skipif(not CHROMIUM, reason="needs chromium")]


def test_waiters_are_named_in_their_order_and_the_first_gets_a_freed_lock(page, api, cluster):
    path, names = "/v1/locks/stuck", [MARKUP, "second", "third", "fourth"]
    holder = api("POST", path, {"ttl": "1h", "value": "killed"})
    with ThreadPoolExecutor(len(names)) as pool:
        waits = []
        for name in names:
            waits.append(pool.submit(api, "POST", path, {"ttl": "1h", "wait": "25s", "value": name}))
            cluster.wait_until(lambda: api("GET", path)["waiting"] == len(waits), 60, "it does not wait")
        page.goto("#/locks?prefix=stuck")
        held, left, waiting = r"^[\d.]+ s$", r"^(59 min|1 h)", rf"^{re.escape(MARKUP)} for .*second.*third"
        expect(page.get_by_role("cell")).to_have_text(
            ["stuck", "killed", str(holder["fence"]), *map(re.compile, (held, left, waiting)), "Free"]
        )
        press(page, "Show all 4")
        expect(page.locator("dialog td:nth-child(2)")).to_have_text(names)
        press(page, "Close")
        press(page, "Free")
        press(page, "Free")
        expect(page.get_by_role("cell").nth(1)).to_have_text(MARKUP)
        for wait in waits:
            api("DELETE", f"{path}/{wait.result()['token']}")
    with pytest.raises(HTTPError, match="404"):
        api("PUT", f"{path}/{holder['token']}/keepalive")


@pytest.mark.parametrize(
    ("kind", "query", "verb"), [("locks", "", "Free"), ("elections", "&elections=1", "Depose")]
)
def test_a_holder_that_came_after_the_question_is_not_freed(page, api, kind, query, verb):
    path = f"/v1/{kind}/changing%2Fhands"
    first = api("POST", path, {"ttl": "1h", "value": "first"})
    page.goto(f"#/locks?prefix=changing{query}")
    press(page, verb)
    api("DELETE", f"{path}/{first['token']}")
    second = api("POST", path, {"ttl": "1h", "value": "second"})
    press(page, verb)
    expect(page.get_by_role("dialog")).to_contain_text(f"No holder has the fence {first['fence']} any more")
    assert api("GET", path)["fence"] == second["fence"]
    press(page, "Close")
    row_with(page, "second").get_by_role("button", name=verb).click()
    press(page, verb)
    expect(page.locator(".empty")).to_contain_text("begins with changing.")


def test_each_holder_of_a_semaphore_has_its_own_fence_and_expiry_and_is_freed_alone(page, api):
    path = "/v1/locks/seats"
    ann = api("POST", path, {"ttl": "30m", "permits": 3, "value": "ann"})
    bob = api("POST", path, {"ttl": "330m", "permits": 3, "value": "bob"})
    page.goto("#/locks?prefix=seats")
    for name, holder, left in (("ann", ann, r"^(2\d|30) min"), ("bob", bob, "^5 h")):
        cells = row_with(page, name).get_by_role("cell")
        expect(cells.nth(2)).to_have_text(str(holder["fence"]))
        expect(cells.nth(4)).to_have_text(re.compile(left))
    row_with(page, "bob").get_by_role("button", name="Free").click()
    press(page, "Free")
    expect(row_with(page, "ann")).to_contain_text("1 of 3 permits")
    assert [each["value"] for each in api("GET", path)["holders"]] == ["ann"]
