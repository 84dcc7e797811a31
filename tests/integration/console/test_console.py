"""The console in Chromium, on real nodes.

An edit overwrites nothing unseen; any key and value stays text and keeps its bytes; pages outlive their
node's restart.

Another site can neither write nor frame the console.
"""

import json
import re
from pathlib import Path
from urllib.parse import quote

import msgspec
import pytest
from playwright.sync_api import expect

from kvstore.base.encoding.cluster_status import StandbyRow
from kvstore.rules.access import tokens
from tests.support.balancers import haproxy, nginx
from tests.support.console import (
    CHROMIUM,
    LONG_NAME,
    MARKUP,
    PAGES,
    Api,
    edit,
    press,
    put,
    save,
    shows,
    stored,
)
from tests.support.gateway_process import service
from tests.support.local_cluster import kvctl
from tests.support.users import token_of

pytestmark = [pytest.mark.slow, pytest.mark.skipif(not CHROMIUM, reason="needs chromium")]


def test_every_page_loads_from_its_node_alone_and_fits_a_narrow_window(page, cluster):
    asked = []
    page.on("request", lambda request: asked.append(request.url))
    page.set_viewport_size({"width": 360, "height": 700})
    page.goto("/")
    expect(page).to_have_url(cluster.url("n1", "/ui/"))
    for address, text in PAGES.items():
        page.goto(f"#/{address}")
        shows(page, text)
        expect(page.locator(".errors")).to_be_empty()
        assert page.evaluate("document.documentElement.scrollWidth") <= 360, address
    assert all(url.startswith(cluster.url("n1", "/")) for url in asked)


def test_the_theme_follows_the_system_until_the_user_chooses(page):
    light, dark = "rgb(246, 247, 249)", "rgb(15, 18, 24)"
    page.goto("#/leases")
    expect(page.locator("body")).to_have_css("background-color", light)
    page.emulate_media(color_scheme="dark")
    expect(page.locator("body")).to_have_css("background-color", dark)
    press(page, "Theme: system")
    page.reload()
    expect(page.locator("body")).to_have_css("background-color", light)


def test_the_overview_has_the_checks_of_doctor_and_the_load_of_other_nodes(page, cluster, api):
    page.goto("#/overview")
    expect(page.locator(".map .leader")).to_have_count(5)
    doctor = {each["check"] for each in json.loads(kvctl(cluster, "doctor", "-o", "json").stdout)["checks"]}
    only_in_kvctl = {"patterns", "experiments", "schedules", "authentication", "backup"}
    assert {*page.locator(".checks b, .findings b").all_inner_texts()} == doctor - only_in_kvctl
    expect(page.locator("main")).not_to_contain_text("not checked")
    rate = page.get_by_role("region", name="Operations").locator(".now b")
    cluster.wait_until(lambda: put(api, b"load", b"") and rate.inner_text() != "0", 60, "a rate above 0")


def test_the_overview_and_the_usage_say_what_takes_each_disk(page, api, cluster):
    for route in ("/v1/overview", "/v1/usage"):
        disks = api("GET", route)["disks"]
        assert disks.keys() == {*cluster.names}
        assert all(each["live_bytes"] and each["log_bytes"] for each in disks.values())
    page.goto("#/overview")
    rows = page.locator("table", has_text="Live data").locator("tbody tr")
    expect(rows).to_contain_text([re.compile(f"{name}.*B.*B.*B") for name in cluster.names])


def test_the_links_are_shown_as_a_matrix(page, api):
    overview = api("GET", "/v1/overview")
    assert overview["links"]["n2"].keys() == {"n1", "n3"}
    overview["links"]["n1"] = {"n2": None, "n3": 40}
    page.route("**/v1/overview", lambda route: route.fulfill(json=overview))
    page.goto("#/overview")
    page.get_by_text("Round trips between all nodes").click()
    expect(page.locator("details[open] tbody tr:first-child td")).to_have_text(
        ["n1", "–", "no link", "40 ms"]
    )


def test_moves_splits_and_lag_are_drawn(page, api):
    overview = api("GET", "/v1/overview")
    overview["cluster"] |= {"splitting": [1], "shards_wanted": 8}
    move = {
        "from": "n1",
        "to": "n3",
        "step": "copying",
        "copied_bytes": 1,
        "total_bytes": 2048,
        "left_ms": 9000,
    }
    replicas = [
        {"node": "n1", "role": "leader", "match": 900},
        {"node": "n2", "role": "follower", "match": 23},
    ]
    overview["shards"][0] |= {"applied": 900, "replicas": replicas, "moves": [move]}
    page.route("**/v1/overview", lambda route: route.fulfill(json=overview))
    page.goto("#/overview")
    for text in ("Shard 0: n1 → n3", "copying 2 KiB, 9 s left", "Splitting: 4 of 8 shards"):
        shows(page, text)
    for title in ("Shard 0 on n2: behind", "Shard 0 on n3: moving in"):
        expect(page.get_by_title(title)).to_be_visible()
    page.get_by_text("All shards as a table").click()
    expect(page.get_by_role("cell", name="877", exact=True)).to_be_visible()


def test_pages_of_keys_skip_large_folders_and_miss_nothing(page, api):
    keys = [f"many/a/{number}" for number in range(250)] + ["many/a0"] + [f"many/k{n:02}" for n in range(60)]
    api("POST", "/v1/batch", {"ops": [{"op": "put", "key": key, "value": ""} for key in keys]})
    page.goto("#/keys?prefix=many/")
    names = page.locator("tbody a")
    expect(names).to_have_text(["a/", "a0", *(f"k{number:02}" for number in range(48))])
    page.get_by_role("link", name="Next page").click()
    expect(names).to_have_text([f"k{number}" for number in range(48, 60)])
    expect(page.get_by_role("link", name="Next page")).to_have_count(0)
    page.get_by_role("link", name="Flat list").click()
    expect(names).to_have_text(sorted(key.removeprefix("many/") for key in keys)[:50])


def test_a_search_reads_past_a_page_of_names_and_long_names_stay_reachable(page, api):
    keys = [f"hay/{number:04}" for number in range(1100)] + [f"hay/z/Nädel{n:02}" for n in range(51)]
    for some in (keys[:600], keys[600:]):
        api(
            "POST",
            "/v1/batch",
            {"ops": [{"op": "put", "key": key, "value": "x" + "ä" * 150} for key in some]},
        )
    page.goto("#/keys?prefix=hay/")
    page.get_by_label("Search").fill("nÄdel")
    press(page, "Show")
    expect(page.locator("tbody a")).to_have_text([f"z/Nädel{number:02}" for number in range(50)])
    expect(page.locator("tbody tr").first).to_contain_text(f"x{'ä' * 99}…301 B")
    page.get_by_role("link", name="Next page").click()
    expect(page.locator("tbody a")).to_have_text(["z/Nädel50"])

    page.goto("#/keys?find=sales")
    page.get_by_role("link", name=re.compile("reports")).click()
    expect(page.locator("h1")).to_have_text(LONG_NAME)
    expect(page.locator("h1 .folded")).to_have_css("font-size", "0px")
    page.locator("h1 .name").focus()
    expect(page.locator("h1 .folded")).not_to_have_css("font-size", "0px")


def test_a_folder_is_deleted_only_with_the_count_that_was_shown(page, api):
    for key in (b"old/a", b"old/deep/b", b"older"):
        put(api, key, b"")
    page.goto("#/keys?prefix=old/")
    press(page, "Delete folder")
    expect(page.get_by_role("dialog")).to_contain_text("hold 2 keys")
    put(api, b"old/new", b"")
    press(page, "Delete 2 keys")
    expect(page.get_by_role("dialog")).to_contain_text("The number of keys has changed")
    assert stored(api, b"old/a")
    press(page, "Delete 3 keys")
    expect(page.get_by_role("dialog")).to_contain_text("Deleted 3 keys")
    assert [item["key"] for item in api("GET", "/v1/kv?prefix=old")["items"]] == ["older"]


def test_every_key_of_a_large_deleted_folder_can_be_restored(page, api):
    api(
        "POST",
        "/v1/batch",
        {"ops": [{"op": "put", "key": f"lots/{n:03}", "value": f"v{n}"} for n in range(130)]},
    )
    # The list's own watch sees none of the deletions.
    page.route("**/v1/watch?prefix=*", lambda route: route.fulfill(body='{"type":"start"}\n'))
    page.goto("#/keys?prefix=lots/")
    press(page, "Delete folder")
    expect(page.get_by_role("dialog")).to_contain_text("no way back")
    press(page, "Delete 130 keys")
    expect(page.get_by_role("dialog")).to_contain_text("Deleted 130 keys")
    page.goto("#/key?key=lots/129")
    press(page, "Restore this version")
    save(page)
    assert stored(api, b"lots/129")["value"] == b"v129"


def test_a_protected_folder_offers_no_writes(page):
    page.goto("#/keys?prefix=_limits/")
    expect(page.locator("tbody a").first).to_be_visible()
    expect(page.get_by_role("button", name=re.compile("Delete folder|New key"))).to_have_count(0)


def test_a_search_ignores_outer_spaces_and_the_dot_of_an_i(page, api):
    put(api, "towns/İstanbul".encode(), b"")
    page.goto("#/keys?prefix=towns/")
    page.get_by_label("Search").fill("istanbul ")
    press(page, "Show")
    expect(page).to_have_url(re.compile("find=istanbul$"))
    expect(page.get_by_role("button", name="Delete folder")).to_have_count(0)
    expect(page.locator("tbody a")).to_have_text(["İstanbul"])


def test_an_earlier_or_deleted_value_comes_back_and_broken_json_needs_a_second_look(page, api):
    api("PUT", "/v1/kv/back", b'{"good": 1.0}')
    api("PUT", "/v1/kv/back", b"mistake", "text/plain")
    page.goto("#/key?key=back")
    press(page, "Earlier versions")
    page.get_by_role("button", name="Version 1").click()
    press(page, "Restore this version")
    expect(page.get_by_role("dialog")).to_contain_text("mistake")
    revision = put(api, b"back", b"unseen")
    press(page, "Save")
    expect(page.get_by_role("dialog")).to_contain_text(re.compile("Not saved.*unseen"))
    press(page, f"Replace revision {revision}")
    expect(page.get_by_role("dialog")).to_have_count(0)
    item = stored(api, b"back")
    assert (item["value"], item["content_type"]) == (b'{"good": 1.0}', "application/json")

    shows(page, f"Revision{item['revision']}")
    edit(page, '{"good": 1,}')
    press(page, "Save")
    expect(page.get_by_role("dialog")).to_contain_text("not valid JSON")
    assert stored(api, b"back") == item
    press(page, "Save anyway")
    expect(page.locator("main pre")).to_have_text('{"good": 1,}')

    api("DELETE", "/v1/kv/back")
    shows(page, "This key was deleted")
    press(page, "Restore this version")
    page.get_by_role("textbox", name="Value").fill("{}")
    save(page)
    assert stored(api, b"back")["value"] == b"{}"


def test_keys_of_redis_and_etcd_can_be_read(page):
    page.goto("#/keys")
    page.get_by_role("link", name="etcd", exact=True).click()
    page.get_by_role("link", name="registry/").click()
    page.get_by_role("link", name="web").click()
    expect(page.locator("pre")).to_have_text('{ "replicas": 3 }')
    expect(page.get_by_role("button", name="Edit")).to_have_count(0)
    texts = {"session:ann": '"cart"', "user:ann": "planpro", "online": "Memberann", "scores": "ann12.5"}
    for key, text in (texts | {"jobs": "49job-49"}).items():
        page.goto(f"#/redis?find={key[1:].upper()}")
        page.get_by_role("link", name=key).click()
        shows(page, text)
    page.get_by_role("link", name="Next page").click()
    shows(page, "59job-59")


def test_a_flag_shows_its_traffic_by_rule(page, api):
    rules = [{"plan": {"eq": "pro"}}, {"traffic": "5%"}]
    api("PUT", "/v1/experiments/staged", {"enabled": True, "target": rules})
    page.goto("#/experiments")
    expect(page.get_by_role("row", name="staged")).to_contain_text("rule 1: 100%rule 2: 5%")
    api("DELETE", "/v1/experiments/staged")


def test_a_deleted_key_comes_back_with_its_time_to_live(page, api):
    api("POST", "/v1/batch", {"ops": [{"op": "put", "key": "brief", "value": "code", "ttl": "1h"}]})
    page.goto("#/key?key=brief")
    shows(page, "Version 1")
    api("DELETE", "/v1/kv/brief")
    press(page, "Restore this version")
    save(page)
    assert 0 < stored(api, b"brief")["ttl_ms"] <= 3_600_000


def test_a_switch_changes_nothing_else_of_a_flag(page, api):
    variants = b'{"2": {"weight": 1, "value": 1.0}, "1": {"weight": 1, "value": {"enabled": true}}}'
    before = api("PUT", "/v1/experiments/order", b'{"variants": %b}' % variants)
    page.goto("#/experiments")
    for verb, is_enabled in (("Switch off", False), ("Switch on", True)):
        page.get_by_role("row", name="order").get_by_role("button", name=verb).click()
        page.get_by_role("dialog").get_by_role("button", name=verb).click()
        expect(page.get_by_role("dialog")).to_have_count(0)
        after = api("GET", "/v1/experiments/order")
        assert after.pop("enabled") is is_enabled
        assert repr(after) == repr(before)


def test_activity_shows_hot_keys_slow_requests_and_quotas_as_text(page):
    rates = {"shard": 0, "reads_per_s": 120, "writes_per_s": 0}
    slow = {"node": "n1", "port": "http", "operation": "put", "status": "200", "duration_ms": 130, "age_s": 4}
    activity = {
        "slow_ms": 100,
        "missing": ["n3"],
        "hot_keys": [
            {"space": "redis", "database": 0, "key": "scores", **rates},
            {"space": "queue", "key": "mail", **rates},
        ],
        "slow_requests": [slow | {"space": "keys", "key": MARKUP}],
    }
    quota = {"name": "logs", "prefix": "logs/", "max_bytes": 1024, "max_keys": None}
    page.route("**/v1/activity", lambda route: route.fulfill(json=activity))
    used = quota | {"used_bytes": 1000, "used_keys": 7}
    page.route("**/v1/quotas", lambda route: route.fulfill(json={"quotas": [used]}))
    page.goto("#/activity")
    for text in ("did not answer: n3", "nearly full", "1,000 B of 1 KiB", MARKUP, "130 ms", "queue mail"):
        shows(page, text)
    page.get_by_role("link", name="scores").click()
    shows(page, "12.5")


def test_queues_show_their_counts_and_their_names_as_text(page, api):
    path = "/v1/queues/" + quote(f"é{MARKUP}", safe="")
    for query in ("", "", "", "?delay=1h"):
        api("POST", f"{path}/items{query}", b"job")
    api("POST", f"{path}/{api('POST', f'{path}/take?max_deliveries=1')['token']}/release")
    page.goto("#/leases")
    shows(page, "worker-1")
    page.keyboard.press("0")
    cells = page.get_by_role("row").filter(has_text="é").get_by_role("cell")
    expect(cells).to_have_text([f"é{MARKUP}", "2", re.compile(r"\d s"), "1", "1"])


def test_dead_letters_are_listed_with_their_errors_as_text(page, api):
    api("POST", "/v1/queues/mail/items", b"to ann")
    token = api("POST", "/v1/queues/mail/take?max_deliveries=1")["token"]
    api("POST", f"/v1/queues/mail/{token}/release?error={quote(MARKUP, safe='')}")
    page.goto("#/queues")
    page.get_by_role("row").filter(has_text="mail").get_by_role("link", name="1").click()
    cells = page.get_by_role("row").filter(has_text="to ann").get_by_role("cell")
    expect(cells).to_have_text([re.compile(r"\d+"), "to ann", "1", MARKUP, "Retry · Discard"])


def test_running_and_delayed_jobs_are_listed_and_cancelled(page, api):
    for query in ("", "?delay=2h"):
        api("POST", f"/v1/queues/hooks/items{query}", MARKUP.encode())
    api("POST", "/v1/queues/hooks/take?ttl=1h")
    page.goto("#/queues")
    page.get_by_role("link", name="hooks").click()
    shows(page, MARKUP)
    page.get_by_role("button", name="Cancel job").click()
    press(page, "Delete job")
    shows(page, "This queue has no running jobs.")
    page.get_by_role("link", name="Delayed").click()
    shows(page, MARKUP)
    assert api("DELETE", "/v1/queues/hooks") == {"deleted": 1}


def test_the_audit_page_shows_a_deleted_prefix_as_text(page, api):
    api("DELETE", "/v1/kv?confirm=*&prefix=" + quote(f"audited{MARKUP}", safe=""))
    page.goto("#/audit?match=audited")
    shows(page, f"delete range prefix=audited{MARKUP} deleted=0")


def test_the_console_asks_a_standby_for_stale_data(page, api):
    def refuse_unless_stale(route):
        if route.request.headers.get("kv-stale") == "1":
            route.continue_()
        else:
            route.fulfill(status=503, json={"code": "not-ready", "reason": "standby", "detail": "old"})

    api("POST", "/v1/leases", {"id": "mirrored", "ttl": "1h"})
    page.route("**/v1/leases*", refuse_unless_stale)
    page.goto("#/leases")
    expect(page.locator("main")).to_contain_text("mirrored")


def test_a_standby_has_a_banner_until_it_is_promoted(page, api):
    info = api("GET", "/v1/info") | {"standby": msgspec.to_builtins(StandbyRow(MARKUP, 1, 1.5))}
    page.route("**/v1/info", lambda route: route.fulfill(json=info))
    page.goto("#/leases")
    expect(page.locator("#standby")).to_contain_text(f"standby of {MARKUP}, 1.5 s behind")
    del info["standby"]
    expect(page.locator("#standby")).to_be_empty()


def test_a_lost_race_is_shown_and_overwrites_nothing(page, api):
    put(api, b"race", b"first")
    page.goto("#/key?key=race")
    edit(page, "mine")
    revision = put(api, b"race", b"theirs")
    expect(page.locator("main pre")).to_have_text("theirs")
    for _ in range(2):
        press(page, "Save")
        expect(page.get_by_role("dialog")).to_contain_text(
            re.compile(f"Not saved.*revision {revision}.*theirs")
        )
    newer = put(api, b"race", b"theirs again")
    press(page, f"Replace revision {revision}")
    expect(page.get_by_role("dialog")).to_contain_text("theirs again")
    assert stored(api, b"race")["revision"] == newer
    press(page, f"Replace revision {newer}")
    expect(page.locator("main pre")).to_have_text("mine")

    press(page, "Delete")
    put(api, b"race", b"kept")
    press(page, "Delete")
    expect(page.get_by_role("dialog")).to_contain_text("Not deleted")
    page.goto("#/keys?prefix=race")
    press(page, "New key")
    press(page, "Save")
    expect(page.get_by_role("dialog")).to_contain_text("exists already")
    assert stored(api, b"race")["value"] == b"kept"


def test_an_edit_keeps_type_lease_and_expiry_and_earlier_versions_can_be_read(page, api):
    api("PUT", "/v1/kv/kept", b'{"b":12345678901234567890,"1":1.0}')
    api("PUT", "/v1/kv/kept?ttl=1h&lease=worker-2", b"first", "text/x-own")
    page.goto("#/key?key=kept")
    edit(page, "second")
    save(page)
    item = stored(api, b"kept")
    assert (item["value"], item["content_type"], item["lease"]) == (b"second", "text/x-own", "worker-2")
    assert 3_000_000 < item["ttl_ms"] < 3_700_000
    expect(page.locator("pre")).to_have_text("second")
    press(page, "Earlier versions")
    page.get_by_role("button", name="Version 1").click()
    expect(page.locator("pre")).to_have_text('{ "b": 12345678901234567890, "1": 1.0 }')
    expect(page.get_by_role("region", name="Details")).to_contain_text("application/json")
    expect(page.get_by_role("button", name="Edit")).to_have_count(0)
    press(page, "Hex")
    shows(page, "000000 7b 22 62 22")


def test_unchanged_fields_follow_the_revision_that_is_replaced(page, api):
    def replace(query, media):
        revision = api("PUT", f"/v1/kv/follow{query}", b"theirs", media)["revision"]
        press(page, "Save")
        expect(page.get_by_role("status")).to_contain_text(media)
        press(page, f"Replace revision {revision}")
        expect(page.get_by_role("dialog")).to_have_count(0)
        item = stored(api, b"follow")
        shows(page, f"Revision{item['revision']}")
        return item["value"], item["content_type"], item.get("lease"), item["ttl_ms"]

    api("PUT", "/v1/kv/follow?ttl=1h", b"first", "text/first")
    page.goto("#/key?key=follow")
    edit(page, "1")
    assert replace("?lease=worker-2", "text/x") == (b"1", "text/x", "worker-2", None)
    edit(page, "2")
    page.get_by_label("Content type").fill("text/mine")
    *rest, ttl_ms = replace("?ttl=2h", "text/y")
    assert rest == [b"2", "text/mine", None]
    assert 3_600_000 < ttl_ms <= 7_200_000


def test_an_edit_takes_the_time_to_live_from_the_node_and_asks_after_an_expiry(page, api):
    def outdated(route):
        [result] = route.fetch().json()["results"]
        route.fulfill(json={"results": [result | {"ttl_ms": 7_200_000}]})

    api("PUT", "/v1/kv/brief?ttl=1h", b"first", "text/x-own")
    # The page has an outdated time to live, as if it had been open for an hour.
    page.route("**/v1/batch", outdated)
    page.goto("#/key?key=brief")
    edit(page, "second")
    page.unroute_all(behavior="wait")
    save(page)
    assert 3_000_000 < stored(api, b"brief")["ttl_ms"] <= 3_600_000

    expect(page.locator("pre")).to_have_text("second")
    edit(page, "third")
    api("DELETE", "/v1/kv/brief")
    page.clock.set_system_time(page.evaluate("Date.now()") / 1000 + 3600)
    press(page, "Save")
    expect(page.get_by_role("dialog")).to_contain_text("The key has expired")
    ttl = page.get_by_label("Time to live")
    press(page, "Create it again")
    expect(ttl).to_be_focused()
    ttl.fill(" 1 d 30min ")
    press(page, "Create it again")
    expect(page.get_by_role("dialog")).to_have_count(0)
    item = stored(api, b"brief")
    assert (item["value"], item["content_type"]) == (b"third", "text/x-own")
    assert 86_400_000 < item["ttl_ms"] <= 88_200_000


def test_a_draft_is_not_lost_without_a_question(page, api):
    def answer(action, *, discards=False):
        page.once("dialog", lambda question: question.accept() if discards else question.dismiss())
        with page.expect_event("dialog"):
            action()

    put(api, b"draft", b"first")
    page.goto("#/leases")
    page.goto("#/key?key=draft")
    edit(page, "mine")
    for action in (
        lambda: page.keyboard.press("Escape"),
        lambda: page.evaluate("location.reload()"),
        page.go_back,
    ):
        answer(action)
        expect(page.get_by_role("textbox", name="Value")).to_have_value("mine")
    page.get_by_label("Time to live").fill("0")
    press(page, "Save")
    expect(page.get_by_role("dialog")).to_contain_text("The time to live must be from")
    page.get_by_label("Time to live").fill("")
    save(page)
    expect(page.locator("pre")).to_have_text("mine")
    edit(page, "unwanted")
    answer(lambda: press(page, "Cancel"), discards=True)
    expect(page.locator("dialog")).to_have_count(0)


@pytest.mark.parametrize("balancer", [nginx, haproxy])
def test_behind_a_balancer_a_public_name_is_refused_and_a_private_one_can_write(
    page, cluster, api, balancer, tmp_path
):
    put(api, b"balanced", b"first")
    with balancer([cluster.url(name).partition("//")[2] for name in cluster.names], tmp_path) as port:
        page.goto(f"http://kv.example:{port}/ui/#/tokens")
        expect(page.locator("body")).to_contain_text("browser_hosts")
        page.goto(f"http://balancer:{port}/ui/#/tokens")
        shows(page, "billing")
        page.goto(f"http://balancer:{port}/ui/#/key?key=balanced")
        edit(page, "second")
        save(page)
    assert stored(api, b"balanced")["value"] == b"second"


def test_changes_appear_as_they_happen_and_a_flood_is_sampled(page, api):
    page.goto("#/keys?prefix=live/")
    shows(page, "No key begins")
    put(api, b"live/a", b"")
    api("PUT", "/v1/kv/live/b?ttl=100ms", b"")
    expect(page.locator(".changes")).to_contain_text("expirelive/b")
    expect(page.locator("tbody a")).to_have_text(["a"])
    api("POST", "/v1/batch", {"ops": [{"op": "put", "key": f"live/f/{n}", "value": ""} for n in range(1000)]})
    shows(page, "Too many changes")
    expect(page.locator("tbody a")).to_have_text(["a", "f/"])


def test_a_hidden_tab_asks_nothing_and_gives_up_its_connection(page, api):
    def turn(is_hidden):
        script = "value => Object.defineProperty(document, 'hidden', {value, configurable: true})"
        page.evaluate(
            f"value => void ({script})(value).dispatchEvent(new Event('visibilitychange'))", is_hidden
        )

    page.clock.install()
    page.goto("#/keys?prefix=hidden/")
    shows(page, "No key begins")
    with page.expect_event("requestfailed", lambda request: "/v1/watch" in request.url):
        turn(True)
    page.evaluate("() => { const real = fetch; asked = 0; fetch = (...all) => (asked++, real(...all)) }")
    put(api, b"hidden/meanwhile", b"")
    page.clock.run_for(60_000)
    assert page.evaluate("asked") == 0
    turn(False)
    shows(page, "meanwhile")


def test_the_holders_of_locks_and_semaphores_are_shown_by_name(page, api):
    for name, permits, value in (
        ("named-one", 1, "ann"),
        ("named-pool", 3, "bob"),
        ("named-pool", 3, "<i>eve"),
    ):
        api("POST", f"/v1/locks/{name}", {"ttl": "5m", "permits": permits, "value": value})
    page.goto("#/locks?prefix=named-")
    for text in ("ann", "2 of 3 permits", "bob", "<i>eve"):
        shows(page, text)


def test_any_key_is_shown_as_text_and_written_as_the_same_bytes(page, api):
    keys = {
        b"..": "..",
        b"odd/../%2F?#&+": "odd/../%2F?#&+",
        b"odd\n\\n ": r"odd\n\\n\x20",
        b"odd\xff\x00\xc3\xa9\xed\xa0\x80": r"odd\xff\x00é\xed\xa0\x80",
        "\ufeffodd\u202etxt.exe".encode(): r"\u{feff}odd\u{202e}txt.exe",
        MARKUP.encode(): MARKUP,
    }
    for key, shown in keys.items():
        put(api, key, MARKUP.encode())
        page.goto(f"#/keys?prefix={quote(shown, safe='')}")
        page.locator("a.file").click()
        expect(page.locator("h1")).to_have_text(shown)
        expect(page.locator("pre")).to_have_text(MARKUP)
        edit(page, "new")
        save(page)
        assert stored(api, key)["value"] == b"new"
        assert page.locator("main img, main script").count() == 0


def test_any_value_survives_an_edit_and_a_download(page, api):
    large = bytes(range(256)) * 4096
    values = {
        b"a\r\nb": r"a\r",
        "\ufeff\na\u202e".encode(): r"a\u{202e}",
        b"": "is empty",
        large: "only the beginning",
    }
    for number, (value, shown) in enumerate(values.items()):
        revision = put(api, b"value%d" % number, value)
        page.goto(f"#/key?key=value{number}")
        shows(page, shown)
        press(page, "Edit")
        save(page)
        item = stored(api, b"value%d" % number)
        assert item["value"] == value
        assert item["revision"] > revision
    with page.expect_download() as download:
        press(page, "Download")
    assert Path(download.value.path()).read_bytes() == large


def test_a_revision_above_2_to_the_53_is_shown_and_sent_exactly(page):
    revision, ops = 2**62 + 1, []

    def answer(route):
        ops.extend(json.loads(route.request.post_data)["ops"])
        item = {"value": "", "revision": revision, "create_revision": 1, "version": 2, "ttl_ms": None}
        route.fulfill(json={"results": [{"status": 200, **item}]})

    page.route("**/v1/batch", answer)
    page.goto("#/key?key=high")
    shows(page, str(revision))
    with page.expect_response("**/v1/batch"):
        press(page, "Earlier versions")
    edit(page, "")
    save(page)
    assert revision - 1 in [op.get("revision") for op in ops]
    assert [op["if_revision"] for op in ops if op["op"] == "put"] == [revision]


def test_checks_evaluations_and_entries_can_be_tried(page, api):
    outcome = page.get_by_role("status")
    page.goto("#/key?key=_limits/logins")
    shows(page, "Only kvctl limit apply")
    api("PUT", "/v1/caches/html/home", b"<h1>Home</h1>", "text/html")  # The first one may have expired.
    page.goto("#/caches")
    page.get_by_label("Cache", exact=True).fill("html")
    page.get_by_label("Key").fill("home")
    press(page, "Look up")
    expect(outcome).to_contain_text("<h1>Home</h1>")
    page.goto("#/experiments")
    page.get_by_label("User").fill("ann")
    press(page, "Evaluate")
    expect(outcome).to_contain_text("buttongreen#0a0")
    page.goto("#/policies")
    page.get_by_label("IP address").fill("10.1.1.1")
    for name, verdict in (("Try", "Allowed"), ("Check and charge", "Allowed"), ("Try", "Rejected")):
        press(page, name)
        expect(outcome).to_contain_text(verdict)


def test_a_lease_and_a_gateway_token_can_be_revoked(page, api):
    api("POST", "/v1/leases", {"id": "doomed", "ttl": "1h"})
    api("PUT", "/v1/kv/attached?lease=doomed", b"")
    put(api, b"_gateway/tokens/" + b"f" * 64, b"no record")
    for address, text in (("lease?id=doomed", "attached"), ("tokens", "not a token's record")):
        page.goto(f"#/{address}")
        shows(page, text)
        press(page, "Revoke")
        press(page, "Revoke")
        expect(page.get_by_role("dialog")).to_have_count(0)
    assert stored(api, b"attached") is stored(api, b"_gateway/tokens/" + b"f" * 64) is None
    assert stored(api, b"_gateway/revoked/" + b"f" * 64) is not None
    shows(page, "billing")


def test_a_full_store_still_revokes_a_gateway_token(page, api):
    def refuse_puts(route):
        if route.request.post_data_json["ops"][0]["op"] == "put":
            route.fulfill(json={"results": [{"status": 507, "code": "disk-full", "detail": "full"}]})
        else:
            route.fallback()

    put(api, b"_gateway/tokens/" + b"e" * 64, b"no record")
    page.route("**/v1/batch", refuse_puts)
    page.goto("#/tokens")
    page.get_by_role("row").filter(has_text="e" * 16).get_by_role("button", name="Revoke").click()
    page.get_by_role("dialog").get_by_role("button", name="Revoke").click()
    expect(page.get_by_role("dialog")).to_contain_text("an import can bring the token back")
    assert stored(api, b"_gateway/tokens/" + b"e" * 64) is None


def test_the_keyboard_is_enough(page, api):
    def tab_to(name):
        for _ in range(30):
            page.keyboard.press("Tab")
            if page.evaluate("document.activeElement.textContent") == name:
                return page.keyboard.press("Enter")
        pytest.fail(f"Tab does not reach {name}")

    page.goto("#/leases")
    shows(page, "worker-1")
    page.keyboard.press("2")
    shows(page, "config/")
    page.keyboard.type("/typed/\n")
    shows(page, "No key begins")
    tab_to("New key")
    page.keyboard.type("1")
    page.keyboard.press("Tab")
    page.keyboard.type("by hand")
    tab_to("Save")
    expect(page.locator("pre")).to_have_text("by hand")
    tab_to("Edit")
    page.keyboard.press("Escape")
    put(api, b"typed/1", b"changed")
    shows(page, "changed")
    expect(page.get_by_role("button", name="Edit")).to_be_focused()
    tab_to("Delete")
    tab_to("Delete")
    shows(page, "This key was deleted")
    assert stored(api, b"typed/1") is None


def test_another_site_can_neither_write_nor_frame_the_console(page, cluster, api):
    script = """async node => {
      const body = '{"ops": [{"op": "put", "key": "forged", "value": ""}]}';
      const status = (...call) => fetch(...call).then(answer => answer.status, () => "blocked");
      return [await status(node + "/v1/batch", {method: "POST", mode: "no-cors", body}),
              await status(node + "/v1/kv/forged", {method: "PUT"})];
    }"""
    with service("") as other, page.context.new_page() as tab:
        other.name = f"<!doctype html><iframe src='{cluster.url('n1', '/ui/')}'></iframe>".encode()
        tab.goto(other.url)
        assert tab.frames[1].url.startswith("chrome-error:")
        assert tab.evaluate(script, cluster.url("n1")) == [0, "blocked"]
        # The other site has pointed its own name at the node.
        rebound = cluster.url("n1").replace("127.0.0.1", "other.example")
        tab.goto(f"{rebound}/livez")
        assert tab.evaluate(script, rebound) == [403, 403]
    assert stored(api, b"forged") is None


def test_a_restricted_token_signs_in_and_is_told_the_missing_grant(page, cluster, api):
    reading = ["read config/", "read users/a", "redis 2"]
    for user, grants in (("root", ["admin"]), ("ann", [*reading, "write config/mail"])):
        api("PUT", f"/v1/roles/{user}", {"grants": grants})
        hashes = {tokens.id_of(token_of(user)): tokens.hash_of(token_of(user))}
        api("PUT", f"/v1/users/{user}", {"roles": [user], "tokens": hashes})
    own = Api(cluster.url("n1"), token_of("root"))
    own("PUT", "/v1/auth", {"mode": "on"})
    try:
        page.goto("/")
        page.get_by_label("Token").fill(token_of("nobody"))
        press(page, "Sign in")
        shows(page, "does not know this token")
        page.get_by_label("Token").fill(token_of("ann"))
        press(page, "Sign in")
        expect(page.locator("tbody a")).to_have_text(["config/", "users/a"])
        page.get_by_label("Search").fill("N")
        press(page, "Show")
        expect(page.locator("tbody a")).to_have_text(["config/checkout", "config/mail", "users/ann"])
        grants = {
            "overview": "admin",
            "keys?prefix=orders/": "read orders/",
            "keys?prefix=_etcd/{etcd}/": "etcd-read",
            "redis": "redis 0",
            "leases": "backup",
            "locks": "lock",
            "policies": "limit",
        }
        for address, grant in (
            grants | {"caches": "admin", "experiments": "experiment", "tokens": "gateway"}
        ).items():
            page.goto(f"#/{address}")
            shows(page, f"lacks the grant {grant}.")
        expect(page.locator(".offers a")).to_have_text(["Keys config/", "Keys users/a", "Redis' database 2"])
        page.get_by_role("link", name="Keys config/").click()
        page.get_by_role("link", name="checkout").click()
        shows(page, "may not change this key")
        expect(page.get_by_role("button", name=re.compile("Edit|Delete"))).to_have_count(0)
        page.goto("#/key?key=config/mail")
        edit(page, "2")
        own("PUT", "/v1/roles/ann", {"grants": reading})
        press(page, "Save")
        expect(page.get_by_role("dialog")).to_contain_text("lacks the grant write config/mail")
        assert page.context.cookies() == []
        own("DELETE", "/v1/users/ann")
        shows(page, "no longer accepts your token")
        page.get_by_label("Token").fill(token_of("root"))
        press(page, "Sign in")
        edit(page, "2")
        save(page)
        expect(page.locator("pre")).to_have_text("2")
    finally:
        own("PUT", "/v1/auth", {"mode": "off"})
        cluster.wait_until_served(60)


def test_the_console_says_that_its_node_is_dead_and_goes_on_when_it_is_back(page, cluster, api):
    page.goto("#/keys?prefix=outage/")
    shows(page, "No key begins")
    shows(page, "Live")
    other = page.context.new_page()
    other.goto(cluster.url("n2", "/ui/"))
    cluster.kill("n1")
    try:
        expect(page.locator("#connection")).to_contain_text("Node n1 has not answered")
        expect(page.get_by_role("link", name="n2")).to_have_attribute("href", cluster.url("n2", "/ui/"))
        shows(other, "2 of 3 nodes up")
        expect(other.get_by_role("region", name="Failed checks")).to_contain_text("down: n1")
        expect(other.locator(".map .lost")).to_have_count(5)
        cluster.wait_until_served(60, ["n2", "n3"])
        put(api, b"outage/meanwhile", b"")
        other.goto(cluster.url("n2", "/ui/#/key?key=outage/meanwhile"))
        shows(other, "Live")
        cluster.kill("n3")
        try:
            shows(other, "cut off from the majority")
            shows(other, "Not live")
        finally:
            cluster.start("n3")
    finally:
        cluster.start("n1")
    shows(other, "Live")
    shows(page, "meanwhile")
    expect(page.locator("#connection")).to_be_empty()
    # The list can be read again before the watch has reopened, and only changes after that are listed.
    shows(page, "Live")
    put(api, b"outage/afterwards", b"")
    expect(page.locator(".changes")).to_contain_text("afterwards")
