"""The HTTP routes that list and read Redis' keys."""

import pytest

from kvstore.ports.redis.service import browsing
from tests.support.shares import few_rows


def pages(node, target, field):
    found, cursor = [], ""
    while cursor is not None:
        page = node.ask("GET", f"/v1/redis/0/{target}&cursor={cursor}").content
        found.append(page[field])
        cursor = page["next"]
    return found


@pytest.mark.parametrize(("match", "count"), [("*", 130), ("k1*", 41), ("k*", 130)])
def test_pages_are_bounded_and_have_each_key_once(node, client, match, count):
    client("MSET", *(word for number in range(130) for word in (f"k{number}", "v")))
    node.redis.steps_max = 7
    found = pages(node, f"keys?match={match}", "items")
    keys = [item["key"] for page in found for item in page]
    assert len(keys) == len(set(keys)) == count
    assert max(map(len, found)) <= browsing.ROWS_MAX


def test_a_string_is_cut_and_any_bytes_are_kept(node, client):
    client("SET", b"\xff", "v" * 300, "EX", 100)
    [[item]] = pages(node, "keys?match=*", "items")
    assert 0 < item.pop("ttl_ms") <= 100_000
    assert item == {"key_b64": "/w==", "type": "string", "size": 300, "value": "v" * 200}
    assert node.ask("GET", "/v1/redis/0/value?key=%ff").content["value"] == "v" * 300


@pytest.mark.parametrize(
    ("command", "parts"),
    few_rows(
        [
            ("HSET c f{0} v{0}", "f{0} v{0}"),
            ("RPUSH c e{0}", "e{0}"),
            ("SADD c m{0}", "m{0}"),
            ("ZADD c {0}.5 m{0}", "m{0} {0}.5"),
            ("XADD c {0}-1 f v{0}", "{0}-1 f v{0}"),
        ],
        5,
    ),
)
def test_pages_have_each_member_of_a_collection_once(node, client, command, parts):
    client.send(*(command.format(number) for number in range(140)))
    found = pages(node, "value?key=c", "members")
    rows = [" ".join(part["value"] for part in member["parts"]) for page in found for member in page]
    assert sorted(rows) == sorted(parts.format(number) for number in range(140))
    assert len(found) == 3
    node.problem(node.ask("GET", "/v1/redis/0/value?key=c&cursor=x"), 400, "invalid-argument")


def test_large_members_are_cut_and_come_one_at_a_time_if_they_must(node, client):
    for _ in range(9):
        client("RPUSH", "large", b"v" * (1 << 20))
    part = {"value": "v" * browsing.PART_BYTES_MAX, "size": 1 << 20}
    [member] = pages(node, "value?key=large", "members")[0]
    assert (member["parts"], member["part_count"]) == ([part], 1)
    client("XADD", "wide", "*", *range(100))
    [[entry]] = pages(node, "value?key=wide", "members")
    assert (len(entry["parts"]), entry["part_count"]) == (browsing.PARTS_MAX, 101)


def test_failures_are_errors_of_http(node):
    node.problem(node.ask("GET", "/v1/redis/0/value?key=absent"), 404, "key-not-found")
    for target in ("16/keys", "0/value", "0/keys?cursor=-1", f"0/keys?match={'a' * 1025}"):
        node.problem(node.ask("GET", f"/v1/redis/{target}"), 400, "invalid-argument")
    node.redis.error = b"-TRYAGAIN no leader\r\n"
    node.problem(node.ask("GET", "/v1/redis/0/keys"), 503, "unavailable")


def test_a_search_ignores_case_and_finds_any_bytes(node, client):
    client("MSET", *(word for number in range(60) for word in (f"Émile{number}", "", f"other{number}", "")))
    assert sorted(map(len, pages(node, "keys?find=%c3%a9MILE", "items"))) == [10, 50]
    assert sum(map(len, pages(node, "keys?find=%89m&match=*7", "items"))) == 6


def test_one_member_comes_whole(node, client):
    client("XADD", "wide", "1-1", "f", "v")
    client("XADD", "wide", "2-1", "f", "v" * 5000, *range(browsing.WHOLE_PARTS_MAX - 1))
    [[entry]] = pages(node, "value?key=wide&member=1", "members")
    assert [part["value"] for part in entry["parts"][:3]] == ["2-1", "f", "v" * 5000]
    assert len(entry["parts"]) == browsing.WHOLE_PARTS_MAX == entry["part_count"] - 2
    assert pages(node, "value?key=wide&member=2", "members") == [[]]


@pytest.mark.parametrize(
    "command", ["HSET c f{0} v", "RPUSH c e{0}", "SADD c m{0}", "ZADD c 1 m{0}", "XADD c * f v"]
)
def test_a_full_last_page_has_no_next(node, client, command):
    client.send(*(command.format(number) for number in range(3 * browsing.ROWS_MAX)))
    assert list(map(len, pages(node, "value?key=c", "members"))) == [browsing.ROWS_MAX] * 3
