"""Scans and counts that meet a split, between their pages or inside of one."""

from itertools import count

import pytest

from kvstore.base.encoding import api
from kvstore.placement import ShardMap
from kvstore.service.keys import ranges, scans
from kvstore.store import commands
from tests.support.api_node import ApiNode
from tests.unit.ports.http.watch_calls import events_of, forget_splits, keys_of, watch

# The keys with a tag make one shard run out of its share in the middle of a page.
KEYS = sorted([f"k{number:02}" for number in range(30)] + [f"k15{{t}}{number:02}" for number in range(30)])


def filled():
    node = ApiNode(2)
    for key in KEYS:
        node.put(f"{key}?ttl=1h", "old")
    return node


def split_before_read(node, number, shard_count):
    """Split just before the node's read with this number."""
    read, numbers = node.router.read, count()

    def read_after_split(*arguments, **options):
        if next(numbers) == number:
            node.router.split(shard_count, is_known=False)
        return read(*arguments, **options)

    node.router.read = read_after_split


def all_pages(node, query, between=lambda: None):
    pages = [node.ask("GET", f"/v1/kv?{query}&{'cursor=' if 'count' in query else ''}").content]
    while pages[-1]["next"] is not None:
        between()
        pages.append(node.ask("GET", f"/v1/kv?{query}&cursor={pages[-1]['next']}").content)
    return pages


@pytest.mark.slow
@pytest.mark.parametrize("order", ["asc", "desc"])
@pytest.mark.parametrize("shard_count", [3, 7])
def test_a_scan_shows_its_snapshot_whichever_read_meets_the_split(order, shard_count):
    for number in range(6):
        node = filled()
        split_before_read(node, number, shard_count)

        def change(node=node):
            for key in (KEYS[0], KEYS[-1], "k15{t}10x"):
                command = commands.encode(None, [commands.put(key.encode(), b"new")])
                node.router.write(
                    node.router.shard_of(key.encode()), command, False, 1, key.encode()
                ).result()

        pages = all_pages(node, f"limit=28&with_ttl=1&order={order}", change)
        assert node.router.machines[0].seal
        items = [(item["key"], item["value"], item["ttl_ms"]) for page in pages for item in page["items"]]
        assert items == [(key, "old", 3_600_000) for key in sorted(KEYS, reverse=order == "desc")]
        for page in pages:
            assert len(events_of(watch(node, f"?from={page['pos']}"))) == 3 * (len(pages) - 1)


@pytest.mark.slow
@pytest.mark.parametrize("slice_s", [0.0, 1.0])
def test_a_count_is_exact_whichever_read_meets_the_split(slice_s, monkeypatch):
    monkeypatch.setattr(ranges, "COUNT_SLICE_S", slice_s)
    monkeypatch.setattr(scans, "_COUNT_STEP", 6)
    for number in range(10):
        node = filled()
        split_before_read(node, number, 5)
        pages = all_pages(node, "count_only=1", lambda node=node: node.put("later"))
        assert node.router.shard_map.sealed
        assert sum(page["count"] for page in pages) == len(KEYS)


def test_a_stream_goes_on_after_a_split_with_the_rows_that_it_has_fetched(monkeypatch):
    monkeypatch.setattr("kvstore.ports.http.ranges._STREAM_PAGE_ITEMS", 5)
    node = filled()
    split_before_read(node, 3, 8)
    *items, end = node.ask("GET", "/v1/kv?with_ttl=1", accept="application/x-ndjson").lines
    assert [item["key"] for item in items] == KEYS
    assert not events_of(watch(node, f"?from={end['pos']}"))


@pytest.mark.parametrize("writes", [0, 5], ids=["equal entries", "different entries"])
def test_a_node_that_has_heard_of_no_split_takes_a_later_cursor(writes):
    node = filled()
    node.router.split(7)
    for key in KEYS[:writes]:
        node.put(key)
    first = node.ask("GET", "/v1/kv?limit=10").content
    node.put("later")
    forget_splits(node)
    rest = node.ask("GET", f"/v1/kv?cursor={first['next']}").content
    assert keys_of(first) + keys_of(rest) == KEYS
    assert rest["pos"] == first["pos"]


def test_a_cursor_for_splits_that_never_happened_is_compacted():
    node, cursor = filled(), api.seal("cursor", [b"", None, False, b"k", [1, 2, 3, 3]])
    node.problem(node.ask("GET", f"/v1/kv?cursor={cursor}"), 410, "compacted")


def test_a_client_finds_the_revision_of_each_key_in_a_scans_position():
    node = filled()
    node.router.split(5)
    for key in KEYS[::3]:
        node.put(key)
    revisions = api.unseal("pos", node.ask("GET", "/v1/kv?limit=1").content["pos"])
    for key in map(str.encode, KEYS):
        machine = node.router.machines[node.router.shard_of(key)]
        assert revisions[ShardMap(len(revisions)).shard_of(key)] == machine.revision


def test_a_scan_takes_a_cut_if_it_finds_the_only_shard_split() -> None:
    node = ApiNode(1)
    node.router.split(2, is_known=False)
    node.router.held = []
    reply = node.ask("GET", "/v1/kv")
    node.router.held.pop()()
    first, second = node.router.held
    node.router.held = None
    first()
    ops = [{"op": "put", "key": f"k{number}", "value": ""} for number in range(8)]
    assert node.ask_json("POST", "/v1/txn", {"then": ops}).status == 200
    second()
    assert reply.content["count"] == 8
