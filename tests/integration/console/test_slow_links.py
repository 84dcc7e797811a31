"""The console's dialogs behind a proxy that delays and drops answers."""

import pytest
from playwright.sync_api import expect

from tests.support.console import CHROMIUM, edit, press, put, save, shows, stored
from tests.support.lossy_proxy import WAIT_S, lossy_proxy

pytestmark = [pytest.mark.slow, pytest.mark.skipif(not CHROMIUM, reason="needs chromium")]

PUT, DELETE, DELETE_FOLDER = b'"op":"put"', b'"op":"delete"', b"&confirm="


@pytest.fixture
def proxy(cluster):
    with lossy_proxy(cluster.url("n1")) as running:
        yield running


def stays_busy(page, proxy, text, verb):
    dialog = page.get_by_role("dialog")
    with proxy.delayed(text) as trap:
        press(page, verb)
        assert trap.answered.wait(WAIT_S)
        expect(dialog.locator("form")).to_have_attribute("aria-busy", "true")
        for _ in range(3):
            page.keyboard.press("Escape")
        with page.expect_request("**/v1/watch?*"):
            page.evaluate("dispatchEvent(new HashChangeEvent('hashchange'))")
        expect(dialog).to_be_visible()
        expect(dialog.locator(":is(button, input, textarea):enabled")).to_have_count(0)


def test_a_dialog_can_be_neither_changed_nor_closed_while_its_write_is_under_way(page, api, proxy):
    for key in (b"slow/a", b"slow/b"):
        put(api, key, b"first")
    page.goto(f"{proxy.url}/ui/#/key?key=slow/a")
    edit(page, "second")
    stays_busy(page, proxy, PUT, "Save")
    expect(page.get_by_role("dialog")).to_have_count(0)
    expect(page.locator("pre")).to_have_text("second")

    press(page, "Delete")
    stays_busy(page, proxy, DELETE, "Delete")
    expect(page.get_by_role("dialog")).to_have_count(0)
    shows(page, "This key was deleted")

    page.get_by_role("link", name="slow/").click()
    press(page, "Delete folder")
    stays_busy(page, proxy, DELETE_FOLDER, "Delete 1 key")
    expect(page.get_by_role("dialog")).to_contain_text("Deleted 1 key below slow/")
    expect(page.get_by_role("button", name="Close")).to_be_focused()
    page.keyboard.press("Escape")
    expect(page.get_by_role("dialog")).to_have_count(0)


def test_a_key_is_already_gone_after_a_delete_whose_answer_was_lost(page, api, proxy):
    put(api, b"lost", b"kept")
    page.goto(f"{proxy.url}/ui/#/key?key=lost")
    press(page, "Delete")
    proxy.drop(DELETE)
    press(page, "Delete")
    expect(page.get_by_role("dialog")).to_contain_text("may or may not have been made")
    press(page, "Delete")
    expect(page.get_by_role("dialog")).to_contain_text("already gone")
    expect(page.get_by_role("dialog").get_by_role("button")).to_have_text(["Close"])
    press(page, "Close")
    press(page, "Restore this version")
    save(page)
    assert stored(api, b"lost")["value"] == b"kept"


def test_a_folder_is_already_gone_after_a_lost_answer_and_its_keys_can_be_restored(page, api, proxy):
    for key in (b"astray/a", b"astray/b"):
        put(api, key, key)
    page.goto(f"{proxy.url}/ui/#/keys?prefix=astray/")
    press(page, "Delete folder")
    proxy.drop(DELETE_FOLDER)
    press(page, "Delete 2 keys")
    expect(page.get_by_role("dialog")).to_contain_text("may or may not have been made")
    press(page, "Delete 2 keys")
    expect(page.get_by_role("dialog")).to_contain_text("astray/ is already gone")
    press(page, "Close")
    page.get_by_label("Prefix").fill("astray/b")
    press(page, "Show")
    page.get_by_role("link", name="Look for a deleted key").click()
    press(page, "Restore this version")
    save(page)
    assert stored(api, b"astray/b")["value"] == b"astray/b"


def test_a_save_whose_answer_was_lost_is_not_called_unsaved(page, api, proxy):
    put(api, b"unanswered", b"first")
    page.goto(f"{proxy.url}/ui/#/key?key=unanswered")
    edit(page, "second")
    proxy.drop(PUT)
    press(page, "Save")
    expect(page.get_by_role("dialog")).to_contain_text("may or may not have been made")
    press(page, "Save")
    expect(page.get_by_role("dialog")).to_contain_text("already has your value")
    expect(page.get_by_role("dialog")).not_to_contain_text("Not saved")
    assert stored(api, b"unanswered")["version"] == 2
