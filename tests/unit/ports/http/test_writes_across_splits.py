"""Keys, batches and range deletes whose shards split before, during or between their attempts."""

from typing import Any

import pytest

from kvstore.errors import NoLeader
from kvstore.store.kv import mvcc
from tests.support.api_node import ApiNode, Reply
from tests.support.shares import few

KEYS = [f"k{number:02}" for number in range(24)]
SESSION = {"kv_session": "ab" * 16, "kv_sequence": "1"}
BATCHES = {
    "plain puts": [{"op": "put", "key": key.encode(), "value": b"v"} for key in KEYS],
    "incrs": [{"op": "incr", "key": key, "by": by} for by, key in enumerate(KEYS, 1)],
    "levels": [{"op": kind, "key": key} for kind in ("incr", "get", "incr") for key in KEYS],
}


@pytest.fixture
def node() -> ApiNode:
    return ApiNode(2)


def batch(node: ApiNode, ops: list[Any], **headers: str) -> Reply:
    reply = node.ask_msgpack("POST", "/v1/batch", {"ops": ops}, **headers)
    assert reply.status == 200, reply.body
    return reply


def written(reply: Reply, ops: list[Any]) -> list[Any]:
    return [each for op, each in zip(ops, reply.content["results"], strict=True) if op["op"] != "get"]


def versions(node: ApiNode) -> set[int]:
    return {
        each["version"]
        for each in batch(node, [{"op": "get", "key": key} for key in KEYS]).content["results"]
    }


def leased_puts(node: ApiNode) -> list[Any]:
    assert node.ask_json("POST", "/v1/leases", {"id": "job", "ttl": "60s"}).status < 300
    return [{"op": "put", "key": key, "value": "v", "lease": "job"} for key in KEYS]


@pytest.mark.parametrize("is_known", few([True, False], 1))
@pytest.mark.parametrize("headers", [SESSION, {"idempotency_key": "once"}], ids=["session", "key"])
@pytest.mark.parametrize("name", BATCHES)
def test_a_batch_that_is_repeated_after_splits_gets_its_first_results(
    node: ApiNode, name: str, headers: dict[str, str], is_known: bool
) -> None:
    ops = BATCHES[name]
    first, before = written(batch(node, ops, **headers), ops), versions(node)
    for count in (3, 8):
        node.router.split(count, is_known=is_known)
        again = batch(node, ops, **headers)
        assert (written(again, ops), again.headers["Idempotency-Replayed"]) == (first, "true")
    assert versions(node) == before


@pytest.mark.parametrize("name", BATCHES)
def test_a_batch_that_was_applied_in_one_child_is_completed_in_the_other(node: ApiNode, name: str) -> None:
    ops = BATCHES[name]
    node.router.split(4)
    node.router.fail[3] = NoLeader()
    assert 503 in {each["status"] for each in written(batch(node, ops, **SESSION), ops)}
    node.router.fail.clear()
    node.router.split(8, is_known=False)
    assert {each["status"] for each in written(batch(node, ops, **SESSION), ops)} <= {200, 201}
    assert versions(node) == {2 if name == "levels" else 1}


@pytest.mark.parametrize("name", [*BATCHES, "leased puts"])
def test_a_doubtful_part_is_never_reported_as_not_applied(name: str) -> None:
    node = ApiNode(1)
    ops = BATCHES[name][: len(KEYS)] if name in BATCHES else leased_puts(node)
    node.router.splits_unanswered = 2
    node.router.fail = {1: NoLeader(), 2: NoLeader()}
    assert {each["code"] for each in written(batch(node, ops, **SESSION), ops)} == {"outcome-unknown"}


@pytest.mark.parametrize("query", ["", "?ttl=9s", "?lease=job"])
def test_a_doubtful_put_is_replayed_by_the_child(query: str) -> None:
    node = ApiNode(1)
    leased_puts(node)
    node.router.splits_unanswered = 8
    reply = node.put(f"k{query}", **SESSION)
    assert (reply.status, reply.headers["Idempotency-Replayed"]) == (201, "true")


def test_puts_with_a_lease_are_attached_anew_in_each_child() -> None:
    node = ApiNode(1)
    ops = leased_puts(node)
    node.router.split(4, is_known=False)
    assert {each["status"] for each in written(batch(node, ops), ops)} == {201}
    assert node.ask("DELETE", "/v1/leases/job").status == 200
    assert node.ask("GET", "/v1/kv?prefix=k").content["items"] == []


def test_if_the_seal_comes_between_two_rounds_of_leased_puts_only_the_refused_ones_go_on(
    node: ApiNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    puts, leases = leased_puts(node), node.api.service.backend.leases
    home = leases.home_of(b"job")
    away = [put for put in puts if node.router.shard_of(put["key"].encode()) != home]
    ops = [*({"op": "incr", "key": "{" + put["key"] + "}n"} for put in away), *away]
    attach_all, rounds = leases.attach_all, []

    async def outdated_then_sealed(*arguments: Any) -> Any:
        rounds.append(built := await attach_all(*arguments))
        if len(rounds) == 1:
            for op in built[len(away) :]:
                op.options["lease_until_ms"] = 1
        node.router.split(4 if len(rounds) == 2 else 2, is_known=False)
        return built

    monkeypatch.setattr(leases, "attach_all", outdated_then_sealed)
    results = batch(node, ops).content["results"]
    assert len(rounds) == 4
    assert [each.get("value", each["status"]) for each in results] == [1] * len(away) + [201] * len(away)


def test_the_ttl_of_an_item_is_measured_by_the_shard_that_was_read(node: ApiNode) -> None:
    batch(node, [{"op": "put", "key": key, "value": "v", "ttl": "9s"} for key in KEYS])
    node.router.held = []
    reply = node.ask_json("POST", "/v1/batch", {"ops": [{"op": "get", "key": key} for key in KEYS]})
    first, second = node.router.held
    node.router.held = None
    first()
    node.router.split(8)
    second()
    assert {each["ttl_ms"] for each in reply.content["results"]} == {9000}


def test_reads_follow_their_key(node: ApiNode) -> None:
    revision = node.put("k", "old").content["revision"]
    node.put("k", "new")
    node.router.split(4, is_known=False)
    assert node.value("k") == b"new"
    node.router.split(8, is_known=False)
    assert (
        batch(node, [{"op": "get", "key": "k", "revision": revision}]).content["results"][0]["value"]
        == b"old"
    )


def test_a_session_may_end_by_naming_a_sealed_shard(node: ApiNode) -> None:
    node.router.split(4)
    node.router.calls.clear()
    assert node.ask_json("POST", "/v1/batch", {"ops": [], "shards": [0, 3, 5]}, **SESSION).status == 200
    assert [shard for _, shard, _ in node.router.calls] == [2, 3, 5]
    refused = node.ask_json("POST", "/v1/batch", {"ops": [], "shards": [6]}, **SESSION)
    assert "shards are 0 to 5" in node.problem(refused, 400, "invalid-argument")["detail"]


# ---- range deletes -------------------------------------------------------------------------------


def delete_all(node: ApiNode, **headers: str) -> Reply:
    return node.ask("DELETE", "/v1/kv?prefix=k&confirm=*", **headers)


@pytest.mark.parametrize("keys_max", few([2, 100], 1))
@pytest.mark.parametrize("headers", [SESSION, {}], ids=["session", "none"])
@pytest.mark.parametrize("writes_before", range(4))
def test_a_range_delete_counts_each_key_once_wherever_the_seal_falls(
    node: ApiNode, monkeypatch: pytest.MonkeyPatch, keys_max: int, headers: dict[str, str], writes_before: int
) -> None:
    monkeypatch.setattr(mvcc, "RANGE_KEYS_MAX", keys_max)
    batch(node, BATCHES["plain puts"])
    held = node.router.held = []
    reply = delete_all(node, **headers)
    for number in range(100):
        if number == writes_before:
            node.router.splits_unanswered = 4 * bool(headers)
        if number == writes_before + 3:
            node.router.split(8, is_known=False)
        if held:
            held.pop(0)()
    node.router.held = None
    assert reply.content["deleted"] == len(KEYS)
    assert node.ask("GET", "/v1/kv?prefix=k").content["items"] == []


@pytest.mark.parametrize("count", [2, 4])
def test_a_range_delete_that_is_repeated_after_splits_deletes_nothing_new(node: ApiNode, count: int) -> None:
    node.router.split(count)
    batch(node, BATCHES["plain puts"])
    assert delete_all(node, **SESSION).content["deleted"] == len(KEYS)
    batch(node, BATCHES["plain puts"])
    node.router.split(16, is_known=False)
    again = delete_all(node, **SESSION)
    assert (again.content["deleted"], again.headers["Idempotency-Replayed"]) == (len(KEYS), "true")
    assert versions(node) == {1}
