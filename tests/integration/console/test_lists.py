"""The console's lists of keys and members: nothing is cut silently, and an empty list says why."""

import json

import pytest
import redis
from playwright.sync_api import expect

from tests.support.console import CHROMIUM, MARKUP, press, shows
from tests.support.redis_nodes import url_of

pytestmark = [pytest.mark.slow, pytest.mark.skipif(not CHROMIUM, reason="needs chromium")]


@pytest.fixture
def database(cluster):
    with redis.Redis.from_url(url_of(cluster, "n2", 5)) as client:
        yield client


def fill(api, keys):
    for at in range(0, len(keys), 1000):
        api(
            "POST",
            "/v1/batch",
            {"ops": [{"op": "put", "key": key, "value": ""} for key in keys[at : at + 1000]]},
        )


def test_a_page_is_full_of_large_folders_and_leads_back(page, api):
    large, small = [f"{n:03}/" for n in range(12)], [f"{n:03}" for n in range(12, 149)]
    last = [f"z/{n}" for n in range(101)]
    fill(
        api,
        [f"paged/{key}" for key in (*(f"{each}{n}" for each in large for n in range(101)), *small, *last)],
    )
    rows, names = [*large, *small, "z/"], page.locator("tbody a")
    page.goto("#/keys?prefix=paged/")
    for start in (0, 50):
        expect(names).to_have_text(rows[start : start + 50])
        page.get_by_role("link", name="Next page").click()
    expect(page.get_by_role("link", name="First page")).to_be_visible()
    for start in (100, 50):
        expect(names).to_have_text(rows[start : start + 50])
        expect(page.locator(".pager")).to_contain_text("Previous page")
        expect(page.get_by_role("link", name="Next page")).to_have_count(int(start < 100))
        press(page, "Previous page")
    expect(names).to_have_text(rows[:50])
    expect(page.locator(".pager")).to_have_text("Next page")


def test_an_empty_list_says_why(page):
    reasons = {
        "keys?prefix=nothing/": "No key begins with nothing/.",
        "keys?prefix=config/&start=config/z": "There are no more keys.",
        "keys?prefix=config/&find=mail&start=config/z": "No further name matches",
        "redis?database=9": "This database has no keys.",
        "redis?prefix=nothing": "No name matches",
        "key?key=nothing": "This key does not exist, and the history has no earlier version",
    }
    for address, reason in reasons.items():
        page.goto(f"#/{address}")
        shows(page, reason)


@pytest.mark.parametrize(
    "address",
    [
        "keys?prefix=ticking",
        "keys?find=ticking",
        "redis?database=5&find=ticking",
        "redisKey?database=5&key=ticking",
    ],
)
def test_a_time_to_live_counts_down(page, api, database, address):
    api("PUT", "/v1/kv/ticking?ttl=330m", b"")
    database.set("ticking", "", ex=330 * 60)
    page.goto(f"#/{address}")
    shows(page, "5 h ")
    page.route("**/v1/redis/**", lambda route: route.abort())
    page.clock.set_system_time(page.evaluate("Date.now()") / 1000 + 7200)
    shows(page, "3 h ")


def test_a_search_of_redis_ignores_the_case_of_any_letter(page, database):
    names = {"émile": "by:Émile", "МОСКВА": "to:москва", "istanbul": "to:İstanbul", "[*": "odd[*]"}
    database.mset(dict.fromkeys(names.values(), ""))
    for typed, name in names.items():
        page.goto("#/redis?database=5")
        page.get_by_label("Search").fill(typed)
        press(page, "Show")
        expect(page.locator("tbody a")).to_have_text([name])


def test_a_member_is_shown_as_it_was_written(page, database):
    quoted = json.dumps({"path": "C:\\new", "say": '"hi"', "markup": MARKUP})
    database.rpush("quoted", quoted, b"a\n\\n\xff", "")
    page.goto("#/redisKey?database=5&key=quoted")
    expect(page.locator("tbody td + td")).to_have_text([quoted, r"a\n\n\xff", "empty"])
    expect(page.locator("tbody mark")).to_have_text([r"\n", r"\xff"])


def test_a_long_member_can_be_read_whole_and_is_not_mistaken_for_another(page, database):
    long = "x" + "é" * 3000 + "end"
    database.rpush("long", *range(51), long)
    page.goto("#/redisKey?database=5&key=long")
    page.get_by_role("link", name="Next page").click()
    shows(page, "éé … of 5.9 KiB")
    press(page, "Show all")
    expect(page.get_by_role("dialog").locator("pre")).to_have_text(long)
    press(page, "Close")
    # The page stays as it is, while an element of the same size and beginning takes the place.
    page.route(lambda url: "/v1/redis/" in url and "member=" not in url, lambda route: route.abort())
    database.linsert("long", "before", long, long.replace("end", "END"))
    press(page, "Show all")
    expect(page.get_by_role("dialog")).to_contain_text("The key has changed meanwhile")


def test_a_stream_has_all_fields_and_no_empty_page(page, database):
    with database.pipeline() as entries:
        for number in range(1, 100):
            entries.xadd("wide", {"n": number}, id=f"{number}-0")
        entries.xadd("wide", {f"field{number}": number for number in range(30)}, id="100-0").execute()
    page.goto("#/redisKey?database=5&key=wide")
    page.get_by_role("link", name="Next page").click()
    shows(page, "field19 19and 10 more")
    expect(page.get_by_role("link", name="Next page")).to_have_count(0)
    press(page, "Show all")
    expect(page.get_by_role("dialog").locator("li")).to_have_text([f"field{n} {n}" for n in range(30)])


def test_a_search_finds_a_path_that_includes_the_prefix(page, api):
    api("PUT", "/v1/kv/pathed/session", b"1")
    page.goto("#/keys?prefix=pathed/&find=pathed/sess")
    expect(page.locator("tbody a")).to_have_text(["session"])


def test_the_names_of_a_lease_and_a_cache_are_trimmed(page, api):
    page.goto("#/leases")
    page.get_by_label("Lease", exact=True).fill(" worker-1 ")
    press(page, "Show")
    shows(page, "workers/1")
    api("PUT", "/v1/caches/html/home", b"<h1>Home</h1>", "text/html")  # The first one may have expired.
    page.goto("#/caches")
    page.get_by_label("Cache", exact=True).fill(" html ")
    page.get_by_label("Key", exact=True).fill("home")
    press(page, "Look up")
    shows(page, "<h1>Home</h1>")
