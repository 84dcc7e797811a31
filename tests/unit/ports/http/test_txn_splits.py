"""Transactions whose shards split: before, during or after a request, or between a request and its retry."""

from typing import Any

import pytest

from kvstore.base.config import Limits
from kvstore.errors import NoLeader
from tests.support.api_node import ApiNode
from tests.support.shares import few
from tests.unit.ports.http.txn_calls import get, incr, is_clean, put, txn

IDENTITY = {"KV_Session": "c" * 32, "KV_Sequence": "1"}
KEYS = [f"k{number}" for number in range(12)]
INCRS = [incr(key, by) for by, key in enumerate(KEYS, 1)]
SUMS = list(range(1, len(KEYS) + 1))


def stored(node: ApiNode) -> list[int]:
    return [int(node.value(key) or 0) for key in KEYS]


def values(content: Any) -> list[int]:
    return [result["value"] for result in content["results"]]


@pytest.mark.parametrize("founding", [1, 2])
@pytest.mark.parametrize("identity", few([{}, IDENTITY, {"Idempotency_Key": "once"}], 1))
def test_a_node_that_has_not_heard_of_the_splits_plans_again(founding: int, identity: dict[str, str]) -> None:
    node = ApiNode(founding)
    node.router.split(7, is_known=False)
    assert values(txn(node, then=INCRS, **identity).content) == SUMS
    assert stored(node) == SUMS
    assert is_clean(node)


@pytest.mark.parametrize(("founding", "before", "after"), [(1, 1, 2), (1, 1, 16), (2, 2, 3), (1, 3, 11)])
def test_a_retry_gets_each_result_from_what_an_ancestor_stored(
    founding: int, before: int, after: int
) -> None:
    node = ApiNode(founding)
    node.router.split(before)
    compares = [{"key": "absent", "revision": {"eq": 0}}]
    first = txn(node, compares, INCRS, [get("k1")], **IDENTITY)
    node.router.split(after)
    again = txn(node, compares, INCRS, [get("k1")], **IDENTITY)
    assert again.headers["Idempotency-Replayed"] == "true"
    assert again.content["results"] == first.content["results"]
    assert stored(node) == SUMS


def test_a_transaction_whose_answer_was_lost_before_the_seal_is_applied_once() -> None:
    node = ApiNode(1)
    node.router.splits_unanswered = 4
    assert values(txn(node, then=INCRS, **IDENTITY).content) == SUMS
    assert stored(node) == SUMS


@pytest.mark.parametrize("then", [INCRS, INCRS[:1]])
def test_it_stays_doubtful_while_the_children_have_no_leader(then: list[Any]) -> None:
    node = ApiNode(1)
    node.router.splits_unanswered = 2
    node.router.fail = dict.fromkeys((1, 2), NoLeader())
    node.problem(txn(node, then=then, **IDENTITY), 504, "outcome-unknown")


def test_its_stored_failure_is_its_result() -> None:
    node = ApiNode(1)
    node.put("k5", "text")
    node.router.splits_unanswered = 4
    assert node.problem(txn(node, then=INCRS, **IDENTITY), 409, "not-a-number")["op"] == 5


def test_a_stored_result_that_fits_no_range_is_of_another_request() -> None:
    node = ApiNode(1)
    txn(node, then=INCRS, **IDENTITY)
    node.router.split(2)
    node.problem(txn(node, then=INCRS[1:], **IDENTITY), 422, "idempotency-mismatch")


def test_the_limit_of_shards_counts_founding_shards() -> None:
    node = ApiNode(4, limits=Limits(txn_shards_max=2))
    founder_of = node.router.shard_map.shard_of
    two = [put(key) for key in KEYS if founder_of(key.encode()) < 2]
    node.router.split(16)
    assert len(txn(node, then=two).content["revisions"]) > 2
    assert node.problem(txn(node, then=INCRS), 413, "too-large")["limit"] == "txn_shards_max"


def test_puts_are_attached_again_in_the_children() -> None:
    node = ApiNode(1)
    node.ask_json("POST", "/v1/leases", {"id": "w", "ttl": "60s"})
    node.router.split(4, is_known=False)
    assert txn(node, then=[put(key, lease="w") for key in KEYS]).status == 200
    assert node.ask("GET", "/v1/leases/w").content["keys"] == sorted(KEYS)
