"""The editor writes what the user has changed, and keeps the rest."""

import pytest
from playwright.sync_api import expect

from tests.support.console import CHROMIUM, edit, press, put, save, stored

pytestmark = [pytest.mark.slow, pytest.mark.skipif(not CHROMIUM, reason="needs chromium")]


def test_a_new_time_to_live_keeps_a_value_that_was_written_meanwhile(page, api):
    put(api, b"only-ttl", b"old")
    page.goto("#/key?key=only-ttl")
    press(page, "Edit")
    page.get_by_label("Time to live").fill("2 hours")
    revision = put(api, b"only-ttl", b"theirs\xff")
    press(page, "Save")
    expect(page.get_by_role("dialog")).to_contain_text("Not saved.")
    press(page, f"Replace revision {revision}")
    expect(page.get_by_role("dialog")).to_have_count(0)
    item = stored(api, b"only-ttl")
    assert item["value"] == b"theirs\xff"
    assert 0 < item["ttl_ms"] <= 7_200_000


@pytest.mark.parametrize(("old", "new"), [(b"a\n", b"[section]\nb\n"), (b"a\r\n", b"[section]\r\nb\r\n")])
def test_an_ini_file_is_text_and_keeps_its_line_endings(page, api, old, new):
    put(api, b"settings.ini", old)
    page.goto("#/key?key=settings.ini")
    edit(page, "[section]\nb\n")
    save(page)
    assert stored(api, b"settings.ini")["value"] == new
