"""A restore in the console writes the version that was the last, or was chosen, with all that it had."""

import re

import pytest
from playwright.sync_api import expect

from tests.support.console import CHROMIUM, edit, press, put, save, shows, stored

pytestmark = [pytest.mark.slow, pytest.mark.skipif(not CHROMIUM, reason="needs chromium")]


def restore_the_first_version(page, key):
    page.goto(f"#/key?key={key}")
    press(page, "Earlier versions")
    page.get_by_role("button", name="Version 1").click()
    press(page, "Restore this version")


@pytest.mark.parametrize("way", ["key", "folder"])
def test_a_key_that_is_deleted_again_unseen_comes_back_with_its_last_value(page, api, way):
    key = f"again-{way}/price"
    put(api, key.encode(), b"10")
    if way == "key":
        page.goto(f"#/key?key={key}")
        press(page, "Delete")
        press(page, "Delete")
    else:
        page.goto(f"#/keys?prefix=again-{way}/")
        press(page, "Delete folder")
        press(page, "Delete 1 key")
    shows(page, re.compile("was deleted|No key begins"))
    page.goto(f"#/key?key={key}")
    press(page, "Restore this version")
    save(page)
    edit(page, "20")
    save(page)
    page.goto("#/leases")
    shows(page, "worker-1")
    api("DELETE", f"/v1/kv/{key}")
    page.goto(f"#/key?key={key}")
    press(page, "Restore this version")
    save(page)
    assert stored(api, key.encode())["value"] == b"20"


def test_a_delete_leads_to_the_restore_which_outlasts_a_reload(page, api):
    put(api, b"oops", b"needed")
    page.goto("#/key?key=oops")
    press(page, "Delete")
    press(page, "Delete")
    shows(page, "This key was deleted")
    page.reload()
    press(page, "Restore this version")
    save(page)
    assert stored(api, b"oops")["value"] == b"needed"


def test_a_chosen_version_does_not_outlive_its_key(page, api):
    for value in (b"old", b"newer"):
        put(api, b"reborn", value)
    restore_the_first_version(page, "reborn")
    press(page, "Cancel")
    api("DELETE", "/v1/kv/reborn")
    put(api, b"reborn", b"another")
    expect(page.locator("pre")).to_have_text("another")


def test_a_permanent_version_does_not_inherit_a_time_to_live_or_a_lease(page, api):
    put(api, b"permanent", b"good")
    api("PUT", "/v1/kv/permanent?ttl=3m&lease=worker-1", b"oops")
    restore_the_first_version(page, "permanent")
    expect(page.get_by_role("dialog")).to_contain_text("Leaseworker-1")
    save(page)
    item = stored(api, b"permanent")
    assert (item["value"], item["ttl_ms"], item["lease"]) == (b"good", None, None)


def test_a_version_keeps_its_time_to_live_and_lease_also_after_a_lost_race(page, api):
    api("PUT", "/v1/kv/leased?ttl=1h&lease=worker-2", b"good", "text/plain")
    put(api, b"leased", b"oops")
    restore_the_first_version(page, "leased")
    revision = api("PUT", "/v1/kv/leased?ttl=5h&lease=worker-1", b"theirs")["revision"]
    press(page, "Save")
    press(page, f"Replace revision {revision}")
    expect(page.get_by_role("dialog")).to_have_count(0)
    item = stored(api, b"leased")
    assert (item["value"], item["lease"]) == (b"good", "worker-2")
    assert 0 < item["ttl_ms"] <= 3_600_000


def test_a_version_whose_time_and_lease_have_ended_needs_new_ones(page, api):
    api("POST", "/v1/leases", {"id": "ended", "ttl": "1h"})
    versions = [{"value": "good", "ttl": "100ms", "lease": "ended"}, {"value": "oops"}]
    api("POST", "/v1/batch", {"ops": [{"op": "put", "key": "stale", **each} for each in versions]})
    api("DELETE", "/v1/leases/ended")
    restore_the_first_version(page, "stale")
    press(page, "Save")
    dialog, replace = page.get_by_role("dialog"), page.get_by_role("button", name="Replace revision")
    expect(dialog).to_contain_text("This version has expired")
    page.get_by_label("Time to live").fill("0")
    replace.click()
    expect(dialog).to_contain_text("must be from 100 milliseconds to 3,650 days")
    page.get_by_label("Time to live").fill("2 hours")
    press(page, "Save")
    expect(dialog).to_contain_text("there is no such lease")
    page.get_by_label("Lease", exact=True).fill("")
    save(page)
    item = stored(api, b"stale")
    assert item["value"] == b"good"
    assert 3_600_000 < item["ttl_ms"] <= 7_200_000


def test_an_expired_version_says_what_to_type_and_comes_back_for_ever(page, api):
    api("PUT", "/v1/kv/ran-out?ttl=100ms", b"good", "text/plain")
    api("DELETE", "/v1/kv/ran-out")
    page.goto("#/key?key=ran-out")
    press(page, "Restore this version")
    press(page, "Save")
    ttl = page.get_by_label("Time to live")
    expect(ttl).to_have_attribute("placeholder", 'type "for ever", or like 2 hours')
    ttl.fill("for ever")
    press(page, "Create it again")
    expect(page.get_by_role("dialog")).to_have_count(0)
    item = stored(api, b"ran-out")
    assert (item["value"], item["ttl_ms"]) == (b"good", None)


def test_the_list_of_versions_reaches_the_first_and_says_so(page, api):
    api("POST", "/v1/batch", {"ops": [{"op": "put", "key": "often", "value": ""}] * 61})
    page.goto("#/key?key=often")
    for count in (1, 6, 12, 24, 48):
        expect(page.locator(".versions li")).to_have_count(count)
        press(page, "Earlier versions")
    shows(page, "The history has no earlier version.")
    expect(page.locator(".versions li")).to_have_count(61)


def test_a_value_from_before_two_deletions_comes_back(page, api):
    for value in (b"first", b"second"):
        put(api, b"thrice", value)
        api("DELETE", "/v1/kv/thrice")
    put(api, b"thrice", b"third")
    page.goto("#/key?key=thrice")
    press(page, "Earlier versions")
    expect(page.locator(".versions li")).to_have_count(3)
    page.get_by_role("button", name="Version 1").last.click()
    press(page, "Restore this version")
    save(page)
    assert stored(api, b"thrice")["value"] == b"first"


def test_a_restore_calls_no_replaced_version_current(page, api):
    for value in (b"good", b"oops"):
        put(api, b"overtaken", value)
    restore_the_first_version(page, "overtaken")
    put(api, b"overtaken", b"theirs")
    press(page, "Save")
    expect(page.get_by_role("dialog")).to_contain_text("This is the current value, version 3.")
    expect(page.get_by_role("dialog")).not_to_contain_text("oops")
    expect(page.get_by_role("textbox", name="Value")).to_have_value("good")


@pytest.mark.parametrize("key", ["beside/config", "beside/folder/"])
def test_a_deleted_key_is_found_beside_others_that_begin_with_its_name(page, api, key):
    for each in (key, f"{key}.local"):
        put(api, each.encode(), b"needed")
    api("DELETE", f"/v1/kv/{key}")
    page.goto(f"#/keys?prefix={key}")
    shows(page, ".local")
    page.get_by_role("link", name="Look for a deleted key of this name").click()
    shows(page, "This key was deleted")
