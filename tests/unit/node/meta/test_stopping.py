"""Nodes are single letters here. `a` leads, and `b` is to stop."""

from typing import Any

import pytest
from msgspec.structs import replace

from kvstore.node.meta.stopping import shards_at_risk
from kvstore.placement.vitals import Vitals
from kvstore.wire.peer import LedShard, StatusReply


def replicas(nodes: str) -> tuple[Any, ...]:
    return tuple(f"{node}/1" for node in nodes)


def reports(voters: str, behind: str = "", joint: Any = (), index: int = 9) -> dict[Any, StatusReply]:
    matches = tuple((each, index - (each[0] in behind)) for each in replicas(voters))
    led = LedShard(
        0, 1, "a/1", replicas(voters), (), matches, index, 0, joint and tuple(map(replicas, joint))
    )
    return {
        node: StatusReply(0, (led,) * (node == "a"), (), ((0, f"{node}/1"),), reached=tuple(voters))
        for node in voters
    }


def reason(desired: str, before: Any, after: Any = None, stopping: str = "b") -> str:
    return "".join(each.reason for each in shards_at_risk({*stopping}, {0: desired}, before, after or before))


@pytest.mark.parametrize(
    ("desired", "statuses", "expected"),
    [
        ("abc", reports("abc"), ""),
        ("abc", reports("abc", behind="b"), ""),
        ("abc", reports("abc", behind="c"), "no_majority"),
        ("abcde", reports("abcde", behind="c"), ""),
        ("acd", reports("acd", behind="c"), ""),
        ("ab", reports("ab"), "too_few_copies"),
        ("abc", reports("ab"), "changing"),
        ("abcde", reports("abcde", behind="d", joint=("abcde", "abc")), ""),
        ("abcde", reports("abcde", behind="c", joint=("abcde", "abc")), "no_majority"),
        ("abc", reports("bc"), "no_leader"),
        ("acd", reports("cd"), "no_leader"),
        ("acd", reports("cd") | {"b": StatusReply(0, (), (), ())}, ""),
    ],
)
def test_every_set_of_voters_must_keep_its_majority(desired: str, statuses: Any, expected: str) -> None:
    assert reason(desired, statuses) == expected


def test_a_single_copy_is_told_apart() -> None:
    assert reason("a", reports("a"), stopping="a") == "single_copy"


def test_new_writes_do_not_make_a_voter_behind() -> None:
    assert reason("abc", reports("abc", behind="c"), reports("abc", behind="c", index=10)) == ""


@pytest.mark.parametrize(
    ("node", "change"),
    [
        ("c", {"hosted": None}),
        ("c", {"damaged_tablets": (0,)}),
        ("c", {"disputed_tablets": (0,)}),
        ("c", {"troubles": (("disk_space", ""),)}),
        ("c", {"troubles": (("running", ""),)}),
        ("c", {"troubles": (("caught_up", ""),)}),
        ("a", {"reached": ("b",)}),
        ("c", {"vitals": Vitals(None, 0, None, unlinked=("a",))}),
    ],
)
def test_a_complete_log_is_not_enough(node: str, change: dict[str, Any]) -> None:
    statuses = reports("abc")
    statuses[node] = replace(statuses[node], **change)
    assert reason("abc", statuses) == "no_majority"


@pytest.mark.parametrize(("voters", "expected"), [("abc", "no_majority"), ("abcde", "")])
def test_the_next_leader_needs_links_to_a_majority(voters: str, expected: str) -> None:
    statuses = reports(voters)
    statuses["b"] = replace(statuses["b"], reached=tuple(voters.replace("c", "")))
    assert reason(voters, statuses, stopping="a") == expected
    assert reason(voters, statuses, stopping="b") == ""


def test_a_voter_behind_a_broken_link_may_be_what_lets_a_shard_take_writes() -> None:
    statuses = reports("abc")
    statuses["a"] = replace(statuses["a"], reached=("c",))
    statuses["c"] = replace(statuses["c"], troubles=(("disk_space", ""),))
    assert reason("abc", statuses) == "no_majority"


@pytest.mark.parametrize(
    ("behind", "reached", "expected"), [("", "bd", "changing"), ("b", "bd", ""), ("", "bcd", "")]
)
def test_a_learner_stays_if_its_promotion_is_due_and_would_need_it(behind, reached, expected) -> None:
    """Found by seed 800076 of `--together`."""
    statuses = reports("abcd", behind, index=1)
    led = replace(statuses["a"].led[0], voters=replicas("acd"), learners=replicas("b"))
    statuses["a"] = replace(statuses["a"], led=(led,), reached=tuple(reached))
    assert reason("abc", statuses) == expected


def test_a_voter_stays_if_a_lower_replication_is_about_to_need_it() -> None:
    """Found by seed 800160 of `--together`."""
    statuses = reports("abc")
    assert [each.reason for each in shards_at_risk({"b"}, {0: "abc"}, statuses, statuses, 1)] == ["changing"]
    assert reason("abc", reports("abcde", behind="c", index=1)) == "changing"
    assert reason("abc", reports("abcde")) == ""
