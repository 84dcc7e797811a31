"""What the console's pages say of empty lists, rates, flags, missing rights and failed nodes."""

import json
import re

import pytest
import redis
from playwright.sync_api import expect

from kvstore.rules.access import tokens
from tests.support.console import CHROMIUM, Api, press, put, row_with, shows
from tests.support.redis_nodes import url_of
from tests.support.users import token_of

pytestmark = [pytest.mark.slow, pytest.mark.skipif(not CHROMIUM, reason="needs chromium")]


def test_an_empty_list_blames_its_filter_or_its_page(page):
    for address, reason in {
        "locks?prefix=zzz": "No held lock begins with zzz.",
        "locks?prefix=zzz&elections=1": "No election with a leader begins with zzz.",
        "queues?prefix=zzz": "No queue with items begins with zzz.",
        "queues?prefix=zzz&schedules=1": "No queue with a schedule begins with zzz.",
        "caches?start=zzz": "No further cache follows the earlier pages.",
        "tokens?start=_gateway/tokens/zzz": "No further token follows the earlier pages.",
    }.items():
        page.goto(f"#/{address}")
        expect(page.locator(".empty")).to_have_text(reason)


def test_a_hit_rate_is_100_percent_only_without_a_miss(page, api):
    api("PUT", "/v1/caches/counted", {"capacity": "1MiB"})
    api("PUT", "/v1/caches/counted/k", b"v")
    api("POST", "/v1/caches/counted", {"ops": [{"op": "get", "key": "absent"}]})
    page.goto("#/caches")
    for batch_count, rate in ((1, "99.6 %"), (10, "> 99.9 %")):
        for _ in range(batch_count):
            api("POST", "/v1/caches/counted", {"ops": [{"op": "get", "key": "k"}] * 249})
        page.reload()
        expect(row_with(page, "counted")).to_contain_text(rate)


def test_a_flag_links_to_what_was_written_and_its_switch_keeps_the_form_and_the_position(page, api):
    written = api(
        "PUT", "/v1/experiments/rollout", {"enabled": True, "target": [{"a": {"eq": 1}}, {"traffic": "5%"}]}
    )
    page.set_viewport_size({"width": 1280, "height": 260})
    page.goto("#/experiments")
    outcome = page.get_by_role("status")
    page.get_by_label("User").fill("ann")
    page.get_by_label("Attributes").fill("{a: 1}")
    press(page, "Evaluate")
    expect(outcome).to_contain_text("The attributes must be a JSON object")
    page.get_by_label("Attributes").fill('{"a": 1}')
    press(page, "Evaluate")
    expect(row_with(outcome, "rollout")).to_contain_text("true")
    page.get_by_role("row", name="rollout").get_by_role("button", name="Switch off").click()
    press(page, "Switch off")
    expect(row_with(outcome, "rollout")).to_contain_text("false")
    expect(
        page.get_by_role("row", name="rollout").get_by_role("button", name="Switch on")
    ).to_be_in_viewport()
    expect(page.get_by_label("User")).to_have_value("ann")
    page.get_by_role("link", name="rollout").click()
    assert json.loads(page.locator("pre").inner_text()) == written | {"enabled": False}
    expect(page.get_by_role("heading")).to_have_text("Experiment rollout")
    page.goto("#/audit?match=rollout")
    expect(page.locator("tbody tr")).to_contain_text(["state=off", "state=on"])
    api("DELETE", "/v1/experiments/rollout")


def test_a_hot_key_that_is_only_a_prefix_links_to_a_list(page, api):
    long = b"hot/" + b"x" * 300
    put(api, long, b"")
    keys = [("keys", "_gateway/tokens/"), ("keys", long[:256].decode()), ("etcd", "registry/")]
    rates = {"shard": 0, "reads_per_s": 1, "writes_per_s": 0}
    hot = [{"space": space, "key": key, **rates} for space, key in keys]
    activity = {"slow_ms": 100, "missing": [], "hot_keys": hot, "slow_requests": []}
    page.route("**/v1/activity", lambda route: route.fulfill(json=activity))
    for at, text in enumerate(("api_key", "x" * 300, "replicas")):
        page.goto("#/activity")
        page.get_by_role("region", name="Hot keys").get_by_role("link").nth(at).click()
        expect(page.locator("tbody")).to_contain_text(text)


def test_the_usage_leads_from_all_keys_and_from_a_quota_into_a_redis_database(page, api, cluster):
    with redis.Redis.from_url(url_of(cluster, "n2", 9)) as client:
        client.mset({"acme:a:1": "x" * 5000, "acme:b": "x", "globex:1": "x"})
    api("PUT", "/v1/quotas/tenants", {"redis": 9, "max_keys": 100})
    prefixes = page.locator("tbody td:first-child")
    page.goto("#/activity")
    page.get_by_role("link", name="What takes the space?").click()
    page.get_by_role("link", name="Redis 9").click()
    expect(prefixes).to_have_text(["acme:", "globex:"])
    page.goto("#/activity")
    row_with(page, "tenants").get_by_role("link", name="Usage").click()
    page.get_by_role("link", name="acme:").click()
    expect(prefixes).to_have_text(["acme:a:", "keys without a longer prefix"])
    shows(page, "in 2 keys.")
    api("DELETE", "/v1/quotas/tenants")


def test_only_actions_that_the_token_can_use_are_offered(page, api, cluster):
    for user, grants in (
        ("root", ["admin"]),
        ("viewer", ["gateway", "lock", "read viewed/", "write viewed/"]),
    ):
        api("PUT", f"/v1/roles/{user}", {"grants": grants})
        hashes = {tokens.id_of(token_of(user)): tokens.hash_of(token_of(user))}
        api("PUT", f"/v1/users/{user}", {"roles": [user], "tokens": hashes})
    root, viewer = (Api(cluster.url("n1"), token_of(each)) for each in ("root", "viewer"))
    root("PUT", "/v1/auth", {"mode": "on"})
    try:
        root("POST", "/v1/leases", {"id": "of-root", "ttl": "1h"})
        viewer("POST", "/v1/leases", {"id": "of-viewer", "ttl": "1h"})
        viewer("PUT", "/v1/kv/viewed/1?lease=of-viewer", b"")
        page.goto("#/lease?id=of-viewer")
        page.get_by_label("Token").fill(token_of("viewer"))
        press(page, "Sign in")
        actions = page.get_by_role("button", name=re.compile("Revoke|Free"))
        expect(actions).to_have_count(1)
        root("PUT", "/v1/roles/viewer", {"grants": ["gateway", "lock", "read viewed/"]})
        page.reload()
        for address, text in (
            ("lease?id=of-viewer", "viewed/1"),
            ("lease?id=of-root", "lacks the grant"),
            ("tokens", "billing"),
            ("locks", "nightly-report"),
        ):
            page.goto(f"#/{address}")
            shows(page, text)
            expect(actions).to_have_count(0)
    finally:
        root("PUT", "/v1/auth", {"mode": "off"})
        cluster.wait_until_served(60)
