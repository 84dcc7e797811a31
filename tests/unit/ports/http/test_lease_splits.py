"""Leases whose home shard, or whose keys' shards, have split."""

import pytest

from kvstore.base.encoding import api
from kvstore.errors import NoLeader
from kvstore.placement import ShardMap
from tests.support.api_node import ApiNode, Reply
from tests.support.shares import few
from tests.unit.ports.http.lease_calls import grant, keep

IDS = [f"w{number:02}" for number in range(30)]
KEYS = [f"k{number}" for number in range(24)]


def attach(node: ApiNode, lease: str, keys: list[str]) -> None:
    assert {node.ask("PUT", f"/v1/kv/{key}?lease={lease}", b"v").status for key in keys} == {201}


def revoke(node: ApiNode, lease: str) -> Reply:
    reply = node.ask("DELETE", f"/v1/leases/{lease}")
    node.runtime.run(6.0)
    return reply


def with_leases(founding: int) -> ApiNode:
    node = ApiNode(founding)
    for lease in IDS:
        grant(node, id=lease)
    return node


@pytest.mark.parametrize("founding", few([1, 2], 1))
@pytest.mark.parametrize("is_known", [True, False])
def test_a_lease_lists_and_deletes_keys_from_before_and_after_splits(founding: int, is_known: bool) -> None:
    node = with_leases(founding)
    attach(node, "w00", KEYS[:12])
    node.router.split(3, is_known=is_known)
    attach(node, "w00", KEYS[12:])
    node.router.split(6, is_known=is_known)
    assert node.ask("GET", "/v1/leases/w00").content["keys"] == sorted(KEYS)
    node.router.split(11, is_known=is_known)
    assert revoke(node, "w00").status == 200
    assert not any(map(node.value, KEYS))
    assert not any(machine.has_lease_ends for machine in node.router.machines.values())


def test_the_end_of_a_lease_spares_the_same_generation_in_the_other_child() -> None:
    node = ApiNode(1)
    node.router.split(2)
    low, high = (
        next(each for each in IDS if node.router.shard_of(b"_leases/" + each.encode()) == child)
        for child in (1, 2)
    )
    for lease, keys in ((low, KEYS[:12]), (high, KEYS[12:])):
        grant(node, id=lease)
        attach(node, lease, keys)
    revoke(node, low)
    assert node.ask("GET", f"/v1/leases/{high}").content["keys"] == sorted(KEYS[12:])
    revoke(node, high)
    assert not any(map(node.value, KEYS))


def test_a_child_without_a_leader_delays_only_its_own_keys() -> None:
    node = with_leases(1)
    attach(node, "w00", KEYS)
    node.router.split(2)
    other = 3 - node.router.shard_of(b"_leases/w00")
    node.router.fail[other] = NoLeader()
    assert other in revoke(node, "w00").content["pending_shards"]
    node.router.fail.clear()
    assert {node.router.shard_of(key.encode()) for key in KEYS if node.value(key)} == {other}


def test_one_keepalive_reaches_the_new_homes_of_all_its_leases() -> None:
    node = with_leases(2)
    node.router.clock_ms += 5_000
    for key in KEYS:
        node.put(key)
    node.router.split(7, is_known=False)
    assert {each["status"] for each in keep(node, *IDS)} == {200}
    assert {each["remaining_ms"] for each in node.ask("GET", "/v1/leases").content["leases"]} == {10_000}


def test_a_keepalive_that_the_parent_may_have_applied_is_not_reported_as_refused() -> None:
    node = with_leases(1)
    node.router.clock_ms += 5_000
    node.put("moves-the-clock")
    node.router.splits_unanswered = 2
    node.router.fail = dict.fromkeys((1, 2), NoLeader())
    assert {each["status"] for each in keep(node, *IDS)} == {504}


@pytest.mark.parametrize("founding", [1, 4])
@pytest.mark.parametrize("limit", few([1, 4, 7], 1))
@pytest.mark.parametrize("is_known", [True, False])
def test_a_listing_has_each_lease_once_while_shards_split(founding: int, limit: int, is_known: bool) -> None:
    node = with_leases(founding)
    listed, cursor, count = [], "", founding
    while cursor is not None:
        page = node.ask("GET", f"/v1/leases?limit={limit}{cursor}").content
        assert len(page["leases"]) <= limit
        listed += [each["lease"] for each in page["leases"]]
        cursor = f"&cursor={page['next']}" if page.get("next") else None
        node.router.split(count := count + 1, is_known=is_known)
    assert sorted(listed) == IDS


def test_a_cursor_may_name_a_shard_that_only_another_node_knows() -> None:
    node = with_leases(1)
    cursor = api.seal("leases", [6, b""])
    node.problem(node.ask("GET", f"/v1/leases?cursor={cursor}"), 400, "invalid-argument")
    node.router.split(4, is_known=False)
    in_last = [each for each in IDS if ShardMap(1, 3).shard_of(b"_leases/" + each.encode()) == 6]
    assert [
        each["lease"] for each in node.ask("GET", f"/v1/leases?cursor={cursor}").content["leases"]
    ] == in_last
