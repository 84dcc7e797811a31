"""The console's pages of rate limits and of the gateway's tokens."""

import re

import pytest
from playwright.sync_api import expect

from kvstore.gateway.tokens import hash_of
from tests.support.console import CHROMIUM, MARKUP, press, row_with
from tests.support.gateway_process import gateway, service, slow_down_limiters, to

pytestmark = [pytest.mark.slow, pytest.mark.skipif(not CHROMIUM, reason="needs chromium")]


def store_token(api, secret, **terms):
    digest = hash_of(secret)
    record = {"api_key": f"sha256:{digest}", "rate_limit": None, "period": None, "expires_at": None}
    api("PUT", f"/v1/kv/_gateway/tokens/{digest}", record | {"allowed_routes": ["/*"]} | terms)
    return digest


def test_a_token_that_a_gateway_has_exhausted_is_rejected_by_its_secret_and_its_id(
    page, api, cluster, tmp_path, monkeypatch
):
    slow_down_limiters(monkeypatch, tmp_path)
    secret = "an-exhausted-secret"
    digest = store_token(api, secret, rate_limit=1, period="hour", tier="gold")
    outcome = page.get_by_role("status")
    page.goto("#/policies")
    page.get_by_label("API key").fill(secret)
    press(page, "Try")
    expect(outcome).to_contain_text("Allowed")
    with service("shop") as behind:
        config = f"store: ['{cluster.client['n2']}']\n" + to(behind.url).replace("auth: none", "auth: token")
        with gateway(tmp_path, config) as running:
            statuses = [running.ask("/x", Authorization=f"Bearer {secret}")[0] for _ in range(2)]
    assert statuses == [200, 429]
    press(page, "Try")
    expect(outcome).to_contain_text("Rejected by token")
    page.goto("#/tokens")
    expect(row_with(page, digest[:16])).to_contain_text("1 / hourgold")
    row_with(page, digest[:16]).get_by_role("link", name="Try").click()
    expect(outcome).to_contain_text("Rejected by token")
    expect(outcome).to_be_in_viewport()
    expect(page.get_by_role("link", name=f"key:{digest[:16]}")).to_have_text(f"key:{digest[:16]}…")
    api("DELETE", f"/v1/kv/_gateway/tokens/{digest}")


def test_a_token_brings_its_tier_and_an_expired_one_is_rejected(page, api):
    policy = {"by": "key", "rate": "9/hour", "rates": {"tier:banned": 0}}
    api("PUT", "/v1/limits/policies/by-tier", policy)
    page.goto("#/policies")
    for secret, terms, verdict in (
        ("a-banned-secret", {"tier": "banned"}, "Rejected by by-tier"),
        ("an-expired-secret", {"expires_at": "2001-01-01T00:00:00Z"}, "has expired"),
    ):
        digest = store_token(api, secret, **terms)
        page.get_by_label("API key").fill(secret)
        press(page, "Try")
        expect(page.get_by_role("status")).to_contain_text(verdict)
        api("DELETE", f"/v1/kv/_gateway/tokens/{digest}")
    api("DELETE", "/v1/limits/policies/by-tier")


def test_the_page_says_whom_a_policy_rejects_and_needs_no_endpoint_to_try_them(page, api):
    policy = {"by": "user", "rate": "1/hour", "algorithm": "token-bucket", "burst": 2}
    api("PUT", "/v1/limits/policies/exports", policy | {"endpoints": ["/export/{id}", "POST /dump/*"]})
    for _ in range(5):
        api("POST", "/v1/limits/check", {"user": MARKUP, "endpoint": "GET /export/7"})
    page.goto("#/policies")
    expect(row_with(page, "token-bucket, burst 2")).to_contain_text("exportsenforced")
    rejected = page.get_by_role("region", name="Rejected in the last 5 to 6 minutes")
    expect(row_with(rejected, "exports").get_by_role("cell")).to_have_text(
        ["exports", "3", f"user:{MARKUP} × 3 Try this caller"]
    )
    outcome = page.get_by_role("status")
    for user, summary, verdict in (
        (MARKUP, "Rejected on some endpoints", "rejected0"),
        ("idle", "Allowed", "allowed"),
    ):
        page.get_by_label("User").fill(user)
        press(page, "Try")
        expect(outcome).to_contain_text(summary)
        for pattern in ("/export/", "POST /dump/*"):
            expect(row_with(outcome, pattern)).to_contain_text(verdict)
    api("DELETE", "/v1/limits/policies/exports")


def test_a_rejected_caller_is_tried_as_shown_and_the_verdict_names_its_policies(page, api):
    api(
        "PUT", "/v1/limits/policies/reports", {"by": "user", "rate": "1/hour", "endpoints": ["POST /reports"]}
    )
    for caller in [{"user": "zoé", "endpoint": "POST /reports"}, {"ip": "2001:db8::2"}] * 2:
        api("POST", "/v1/limits/check", caller)
    page.goto("#/policies")
    rejected, outcome = page.get_by_role("region", name="Rejected in the last"), page.get_by_role("status")
    expect(rejected).to_contain_text("A node forgets its counts when it restarts")
    rejected.get_by_text("ip:2001:db8::/64 × 1 Try").get_by_role("button", name="Try this caller").click()
    expect(page.get_by_role("dialog")).to_contain_text("Rejected by logins")
    press(page, "Close")
    page.get_by_label("User").fill("zoé")
    press(page, "Try")
    expect(row_with(outcome, "POST /reports")).to_contain_text("rejected")
    expect(outcome).to_contain_text("Counted by: api-minute, reports.")
    for user, endpoint, verdict in (
        ("user:zoé", "", 'leave out "user:"'),
        ("zoé", "/reports", "Rejected on some endpoints"),
        ("zoé", "/other", "No policy counts this request"),
    ):
        page.get_by_label("User").fill(user)
        page.get_by_label("Endpoint", exact=True).fill(endpoint)
        press(page, "Try")
        expect(outcome).to_contain_text(verdict)
    api("DELETE", "/v1/limits/policies/reports")


def test_a_path_that_needs_no_method_is_tried_as_it_is(page, api):
    api("PUT", "/v1/limits/policies/pages", {"by": "endpoint", "rate": "1/hour"})
    shadow = {"by": "user", "rate": "9/hour", "endpoints": ["POST /drafts"], "shadow": True}
    api("PUT", "/v1/limits/policies/drafts", shadow)
    api("POST", "/v1/limits/check", {"user": "ann", "endpoint": "/drafts"})
    page.goto("#/policies")
    page.get_by_label("User").fill("ann")
    page.get_by_label("Endpoint", exact=True).fill("/drafts")
    press(page, "Try")
    expect(page.get_by_role("status")).to_contain_text("Rejected by pages")
    api("DELETE", "/v1/limits/policies/pages")
    api("DELETE", "/v1/limits/policies/drafts")


def test_a_rejected_caller_is_tried_with_the_rate_of_the_tier(page, api):
    api("PUT", "/v1/limits/policies/tiered", {"by": "user", "rate": "100/hour", "rates": {"tier:free": 3}})
    for _ in range(8):
        api("POST", "/v1/limits/check", {"user": "gus", "tier": "free"})
    page.goto("#/policies")
    row_with(page, "user:gus").get_by_role("button", name="Try this caller").click()
    expect(page.get_by_role("dialog")).to_contain_text("Rejected by tiered")
    cells = page.get_by_role("dialog").get_by_role("cell")
    expect(cells).to_have_text(["tiered", "0", "3", re.compile(r"\d")])
    api("DELETE", "/v1/limits/policies/tiered")


def test_a_revoked_or_unknown_token_is_no_token(page, api):
    digest = store_token(api, "a-revoked-secret")
    page.goto("#/tokens")
    row_with(page, digest[:16]).get_by_role("button", name="Revoke").click()
    press(page, "Revoke")
    expect(page.get_by_role("dialog")).to_have_count(0)
    page.goto("#/policies")
    for key, verdict in (
        ("a-revoked-secret", "Rejected There is no such gateway token"),
        ("never-made", "There is no such gateway token. This is the verdict for a program's own key"),
        (digest[:16], "Rejected There is no such gateway token"),
    ):
        page.get_by_label("API key").fill(key)
        press(page, "Try")
        expect(page.get_by_role("status")).to_contain_text(verdict)
