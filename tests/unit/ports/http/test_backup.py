"""POST /v1/backup and the pages of a shard."""

from typing import Any

from kvstore.service.backup import full as backup
from tests.support.api_node import ApiNode

MSGPACK = "application/msgpack"


def pages(node: ApiNode) -> list[list[Any]]:
    found = []
    for shard in node.ask("POST", "/v1/backup").content["shards"]:
        after = ""
        while after is not None:
            target = f"/v1/backup/{shard['id']}?revision={shard['revision']}{after}"
            content = node.ask("GET", target, accept=MSGPACK).content
            found += content["items"]
            after = None if content["next"] is None else f"&after={content['next'].decode()}"
    return found


def test_a_backup_holds_every_key_as_it_was(monkeypatch: Any) -> None:
    monkeypatch.setattr(backup, "PAGE_ITEMS", 3)
    node = ApiNode()
    for number in range(50):
        node.put(f"k{number}")
    node.ask("PUT", "/v1/kv/k1?ttl=5s", b"x", {"Content-Type": "a/b"})
    shards = node.ask("POST", "/v1/backup").content["shards"]
    assert [shard["id"] for shard in shards] == [0, 1, 2, 3]
    found = {key: rest[:4] for key, *rest in pages(node)}
    assert {key: version for key, *_, version in pages(node) if version > 1} == {b"k1": 2}
    assert found == {b"k%d" % number: [b"v", None, None, None] for number in range(50)} | {
        b"k1": [b"x", "a/b", None, node.router.clock_ms + 5_000]
    }


def test_a_page_is_read_in_slices_and_keeps_both_of_its_bounds(monkeypatch: Any) -> None:
    monkeypatch.setattr(backup, "SLICE_ITEMS", 2)
    node = ApiNode()
    keys = [b"{a}%d" % number for number in range(9)]
    for key in keys:
        node.put(key.decode())
    shard = max(node.ask("POST", "/v1/backup").content["shards"], key=lambda each: each["revision"])

    def first_page() -> tuple[list[bytes], bytes | None]:
        content = node.ask(
            "GET", f"/v1/backup/{shard['id']}?revision={shard['revision']}", accept=MSGPACK
        ).content
        return [row[0] for row in content["items"]], content["next"]

    assert first_page() == (keys, None)
    monkeypatch.setattr(backup, "PAGE_ITEMS", 5)
    assert first_page() == (keys[:5], keys[4])
    monkeypatch.setattr(backup, "PAGE_BYTES", 3 * len(b"{a}0v"))
    assert first_page() == (keys[:3], keys[2])


def test_keys_that_were_absent_at_the_cut_count_towards_the_work_of_a_page(monkeypatch: Any) -> None:
    monkeypatch.setattr(backup, "SLICE_COST", 20)
    monkeypatch.setattr(backup, "PAGE_SLICES", 2)
    node = ApiNode()
    keys = [f"{{a}}{number:02}" for number in range(60)]
    for key in keys[:40]:
        node.put(key)
    for key in keys[1:30]:
        node.ask("DELETE", f"/v1/kv/{key}")
    shard = max(node.ask("POST", "/v1/backup").content["shards"], key=lambda each: each["revision"])
    for key in keys[35:]:
        node.put(key)
    node.ask("DELETE", f"/v1/kv/{keys[30]}")
    found, after = [], ""
    while after is not None:
        target = f"/v1/backup/{shard['id']}?revision={shard['revision']}{after}"
        content = node.ask("GET", target, accept=MSGPACK).content
        found.append([row[0].decode() for row in content["items"]])
        after = None if content["next"] is None else f"&after={content['next'].decode()}"
    assert [key for page in found for key in page] == [keys[0], *keys[30:40]]
    assert found[:3] == [[keys[0]], [], []]
    assert found[-2:] == [[], []]


def test_the_holder_of_a_lock_is_left_out() -> None:
    node = ApiNode()
    assert node.ask_json("POST", "/v1/locks/jobs", {"ttl": "10s"}).status == 200
    node.put("a")
    assert [key for key, *_ in pages(node)] == [b"a"]


def test_a_missing_or_future_revision_and_an_unknown_shard_are_refused() -> None:
    node = ApiNode()
    node.problem(node.ask("GET", "/v1/backup/0"), 400, "invalid-argument")
    node.problem(node.ask("GET", "/v1/backup/0?revision=7"), 400, "revision-in-future")
    node.problem(node.ask("GET", "/v1/backup/9?revision=0"), 404, "not-found")
    node.problem(node.ask("PUT", "/v1/backup/0/keepalive"), 400, "invalid-argument")
    node.problem(node.ask("PUT", "/v1/backup/0/keepalive?revision=7"), 400, "revision-in-future")


def test_a_backup_outlasts_the_history_for_as_long_as_it_is_kept_alive() -> None:
    node = ApiNode()
    node.ask("PUT", "/v1/kv/a", b"old")
    [shard] = [each for each in node.ask("POST", "/v1/backup").content["shards"] if each["revision"]]
    path, at = f"/v1/backup/{shard['id']}", f"?revision={shard['revision']}"
    for _ in range(10):
        node.router.clock_ms += backup.PIN_MS - 1
        node.put("a")
        assert node.ask("PUT", f"{path}/keepalive{at}").content == {"ttl_ms": backup.PIN_MS}
    assert node.ask("GET", path + at, accept=MSGPACK).content["items"][0][:2] == [b"a", b"old"]
    node.router.clock_ms += backup.PIN_MS
    node.put("a")
    node.problem(node.ask("GET", path + at), 410, "compacted")
    node.problem(node.ask("PUT", f"{path}/keepalive{at}"), 410, "compacted")


def test_a_backup_has_the_living_shards_even_if_this_node_has_not_heard_of_them() -> None:
    node = ApiNode(2)
    for number in range(50):
        node.put(f"k{number}")
    node.router.split(5, is_known=False)
    assert [shard["id"] for shard in node.ask("POST", "/v1/backup").content["shards"]] == [3, 4, 5, 6, 7]
    assert sorted(row[0] for row in pages(node)) == sorted(b"k%d" % number for number in range(50))


def test_a_backup_of_a_shard_that_has_split_must_begin_again() -> None:
    node = ApiNode(1)
    node.router.split(2, is_known=False)
    for method, path in (("GET", "0"), ("PUT", "0/keepalive")):
        assert (
            "has split"
            in node.problem(node.ask(method, f"/v1/backup/{path}?revision=0"), 410, "compacted")["detail"]
        )


def test_any_node_serves_the_pages_of_a_new_shard() -> None:
    node = ApiNode(1)
    node.problem(node.ask("GET", "/v1/backup/6?revision=0"), 404, "not-found")
    node.router.split(4, is_known=False)
    assert node.ask("GET", "/v1/backup/6?revision=0").status == 200


def test_only_a_caller_that_asks_gets_the_cost_of_old_versions() -> None:
    node = ApiNode()
    node.put("a")
    shard = max(node.ask("POST", "/v1/backup").content["shards"], key=lambda each: each["revision"])
    node.put("a")
    target = f"/v1/backup/{shard['id']}?revision={shard['revision']}"
    assert node.ask("GET", target).content.keys() == {"items", "next"}
    assert node.ask("GET", f"{target}&cost=1").content["cost"] > 0
