"""The console shows and offers what the present token allows, and nothing of an earlier user's."""

import re

import pytest
from playwright.sync_api import expect

from kvstore.rules.access import tokens
from tests.support.console import CHROMIUM, Api, edit, press, put, save, shows, stored
from tests.support.users import token_of

pytestmark = [pytest.mark.slow, pytest.mark.skipif(not CHROMIUM, reason="needs chromium")]

PAYROLL = ["read payroll/", "write payroll/"]


def add_user(api, user, grants):
    api("PUT", f"/v1/roles/{user}", {"grants": grants})
    hashes = {tokens.id_of(token_of(user)): tokens.hash_of(token_of(user))}
    api("PUT", f"/v1/users/{user}", {"roles": [user], "tokens": hashes})


def sign_in(page, user):
    page.get_by_label("Token").fill(token_of(user))
    press(page, "Sign in")
    expect(page.get_by_role("button", name=f"Sign out {user}")).to_be_visible()


@pytest.fixture
def root(cluster):
    """An administrator of the cluster, which needs tokens during the test."""
    add_user(Api(cluster.url("n1")), "root", ["admin"])
    own = Api(cluster.url("n1"), token_of("root"))
    put(own, b"payroll/boss", b"secret")
    add_user(own, "clerk", PAYROLL)
    own("PUT", "/v1/auth", {"mode": "on"})
    yield own
    own("PUT", "/v1/auth", {"mode": "off"})
    cluster.wait_until_served(60)


def lose_the_token_amid_an_edit(page, root):
    page.goto("#/key?key=payroll/boss")
    sign_in(page, "clerk")
    edit(page, "secret draft")
    root("DELETE", "/v1/users/clerk")
    shows(page, "no longer accepts your token")


def test_a_draft_does_not_reach_another_user(page, root):
    add_user(root, "guest", ["read config/"])
    lose_the_token_amid_an_edit(page, root)
    sign_in(page, "guest")
    shows(page, "lacks the grant read payroll/boss")
    expect(page.locator("dialog")).to_have_count(0)
    assert "secret" not in page.content()


def test_a_draft_waits_for_its_own_user(page, root):
    lose_the_token_amid_an_edit(page, root)
    add_user(root, "clerk", PAYROLL)
    sign_in(page, "clerk")
    save(page)
    assert stored(root, b"payroll/boss")["value"] == b"secret draft"


@pytest.mark.parametrize(
    "address", ["key?key=payroll/boss", "keys?prefix=payroll/", "keys?prefix=payroll/&find=b"]
)
def test_a_value_goes_with_its_grant(page, root, address):
    page.goto(f"#/{address}")
    sign_in(page, "clerk")
    shows(page, "secret")
    root("PUT", "/v1/roles/clerk", {"grants": ["read config/"]})
    shows(page, "lacks the grant read payroll/")
    expect(page.locator("main")).not_to_contain_text("secret")


@pytest.mark.parametrize(
    ("grants", "prefix", "is_offered"),
    [
        (["write payroll/"], "payroll/", False),
        (["read config/", "write payroll/"], "", False),
        (["read", "write"], "_redis/", False),
        (["gateway"], "_gateway/tokens/", False),
        (["cache html"], "_cached/other/", False),
        (["read payroll/b", "write payroll/"], "", True),
    ],
)
def test_new_key_is_offered_only_to_a_token_that_can_use_it(page, root, grants, prefix, is_offered):
    root("PUT", "/v1/roles/clerk", {"grants": grants})
    page.goto(f"#/keys?prefix={prefix}")
    sign_in(page, "clerk")
    expect(page.locator("h1")).to_have_text("Keys")
    expect(page.get_by_role("button", name=re.compile("New key|Delete folder"))).to_have_count(
        int(is_offered)
    )


def test_sign_out_is_in_sight_in_a_low_window(page, root):
    page.set_viewport_size({"width": 1280, "height": 450})
    page.goto("#/experiments")
    sign_in(page, "root")
    for each in (page.get_by_role("button", name="Sign out"), page.get_by_role("link", name="Audit")):
        expect(each).to_be_in_viewport(ratio=1)
    switch = page.get_by_role("button", name="Switch off").first
    assert switch.bounding_box()["height"] < 30
