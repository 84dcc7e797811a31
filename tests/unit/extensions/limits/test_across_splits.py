"""Checks whose counters are parted by a split, before, during or between their attempts."""

from typing import Any

import pytest

from kvstore.errors import NoLeader
from kvstore.placement import ShardMap
from kvstore.store.counters.ops import CHARGE, Charge
from tests.support.api_node import ApiNode

SESSION = {"kv_session": "ab" * 16, "kv_sequence": "1"}
RETRY = SESSION | {"kv_attempt": "2"}
A, B, C, D = (
    next(f"s{number}" for number in range(99) if ShardMap(4).shard_of(b"s%d" % number) == quarter)
    for quarter in range(4)
)
"""Subjects in the four quarters of the hash tokens."""


def limits(**rates: int) -> dict[str, Any]:
    return {
        "limits": [{"name": "own", "subject": each, "rate": rates[each], "period": "hour"} for each in rates]
    }


def check(node: ApiNode, body: dict[str, Any], **headers: str) -> Any:
    return node.ask_json("POST", "/v1/limits/check", body, **headers).content


def left(answer: Any) -> list[int]:
    return [each["remaining"] for each in answer["limits"]]


def peek(node: ApiNode, body: dict[str, Any]) -> list[int]:
    return left(node.ask_json("POST", "/v1/limits/peek", body).content)


@pytest.mark.parametrize("is_known", [True, False])
def test_a_retry_gets_the_verdicts_of_each_counter_from_the_parents_result(is_known: bool) -> None:
    node, spread = ApiNode(1), limits(**{D: 40, A: 10, C: 30, B: 20})
    body = {"checks": [limits(**{C: 30}), spread, limits(**{A: 10})]}
    first = [left(each) for each in check(node, body, **SESSION)["results"]]
    assert first == [[29], [39, 9, 28, 19], [8]]
    before = peek(node, spread)
    for count in (2, 4):
        node.router.split(count, is_known=is_known)
        assert [left(each) for each in check(node, body, **RETRY)["results"]] == first
    assert peek(node, spread) == before


def test_a_check_that_the_seal_spreads_is_refunded_if_one_child_refuses() -> None:
    node = ApiNode(1)
    check(node, limits(**{D: 1}))
    before = peek(node, limits(**{A: 10}))
    node.router.split(2, is_known=False)
    assert not check(node, limits(**{A: 10, D: 1}))["allowed"]
    assert peek(node, limits(**{A: 10})) == before


def test_what_the_parent_refused_is_not_refunded_by_the_child_whose_counter_had_room() -> None:
    node, body = ApiNode(1), limits(**{A: 10, D: 1})
    check(node, body)
    assert not check(node, body, **RETRY)["allowed"]
    before = peek(node, body)
    node.router.split(2)
    assert not check(node, body, **RETRY)["allowed"]
    assert peek(node, body) == before


@pytest.mark.parametrize("is_refunded_before", [True, False])
def test_a_refund_that_crosses_the_seal_is_made_once(is_refunded_before: bool) -> None:
    node, body = ApiNode(2), limits(**{A: 10, B: 10, D: 1})
    check(node, body)
    before = peek(node, body)
    held = node.router.held = []
    node.ask_json("POST", "/v1/limits/check", body, **RETRY)
    for _ in range(2 + is_refunded_before):
        held.pop(0)()
    node.router.held = None
    node.router.split(4, is_known=False)
    for refund in held:
        refund()
    assert peek(node, body) == before
    assert not check(node, body, **RETRY)["allowed"]
    assert peek(node, body) == before


@pytest.mark.parametrize("founding", [1, 2])
def test_a_check_that_the_first_attempt_left_out_does_not_shift_the_others(founding: int) -> None:
    """The first attempt refuses the spread check by reading. The retry skips that step."""
    node, other = ApiNode(founding), limits(**{B: 10})
    node.router.split(2)
    check(node, limits(**{D: 1}))
    body = {"checks": [other, limits(**{A: 10, D: 1}), other]}
    for headers in (SESSION, RETRY):
        results = check(node, body, **headers)["results"]
        assert [each["allowed"] for each in results] == [True, False, True]
        assert (left(results[0]), left(results[2])) == ([9], [8])


def test_a_seal_between_the_two_steps_charges_each_counter_once() -> None:
    node, body = ApiNode(2), limits(**{A: 10, B: 20, C: 30, D: 40})
    check(node, limits(other=1))
    held = node.router.held = []
    reply = node.ask_json("POST", "/v1/limits/check", body, **SESSION)
    node.router.held = None
    held[0]()
    node.router.split(4, is_known=False)
    held[1]()
    assert left(reply.content) == [9, 19, 29, 39]


def test_a_doubtful_check_stays_doubtful_and_its_refusal_would_be_logged() -> None:
    node = ApiNode(1)
    check(node, limits(other=1))
    node.router.splits_unanswered, node.router.fail = 2, {1: NoLeader(), 2: NoLeader()}
    assert check(node, limits(**{A: 10}), **SESSION)["code"] == "outcome-unknown"
    assert last_charge(node).is_kept


def last_charge(node: ApiNode) -> Charge:
    ops = [op for kind, _, sent in node.router.calls if kind == "write" for op in sent[1] if op[0] == CHARGE]
    return Charge(*ops[-1][1:])


def test_the_room_of_a_policy_is_shared_by_width_of_range() -> None:
    node = ApiNode(2)
    node.router.split(3)
    rooms = []
    for subject in (A, B, C):
        check(node, limits(**{subject: 10}))
        rooms.append(node.api.service.backend.limits.policy_bytes_max / last_charge(node).room_bytes)
    assert rooms == [4, 4, 2]


def test_allowances_and_resets_follow_their_counter() -> None:
    node, ann = ApiNode(1), {"policy": "api", "user": "ann"}
    node.ask_json(
        "PUT", "/v1/limits/policies/api", {"by": "user", "rate": 1000, "period": "minute", "prefetch": 0.1}
    )
    before = peek(node, {"user": "ann"})
    node.router.split(2, is_known=False)
    taken = node.ask_json("POST", "/v1/limits/allowances", ann | {"wanted": 10}).content
    assert peek(node, {"user": "ann"}) == [before[0] - taken["granted"]] != before
    node.router.split(4, is_known=False)
    node.ask_json(
        "POST", "/v1/limits/allowances", ann | {"unused": taken["granted"], "at_ms": taken["at_ms"]}
    )
    assert peek(node, {"user": "ann"}) == before
    check(node, {"user": "ann"})
    node.router.split(8, is_known=False)
    assert node.ask_json("POST", "/v1/limits/reset", {"policy": "api", "subject": "user:ann"}).content[
        "reset"
    ]
