"""Nodes are single letters, and `a` leads. In a comparison, a digit stands for a digest."""

from itertools import product
from typing import Any

import pytest
from msgspec.structs import replace

from kvstore.node import safety
from kvstore.node.scrub.exchange import SILENCE
from kvstore.phrases import DISPUTED, WRONG
from kvstore.wire.peer import LedShard, StatusReply
from kvstore.wire.scrub_messages import ScrubReply

REPLIES = {
    **{digit: ScrubReply(0, 9, digit.encode()) for digit in "123"},
    "!": ScrubReply(0, 9, b"1", is_disputed=True),
    "c": ScrubReply(0, 9, b"1", is_unconfirmed=True),
    ">": ScrubReply(0, 10, b"1"),
    "d": ScrubReply(0, damage="a bad block"),
    "x": ScrubReply(0, damage="a bad block", is_disputed=True),
    "w": ScrubReply(0, damage=WRONG),
    "-": SILENCE,
}
DAMAGED = {"damaged_tablets": (0,)}
IS_WRONG = DAMAGED | {"wrong_tablets": (0,)}
FULL = {"troubles": (("disk_space", ""),)}


def ids(nodes: str) -> tuple[Any, ...]:
    return tuple(f"{node}/1" for node in nodes)


def compared(voters: str, learner: str = "") -> safety.Verdicts:
    replies = dict(zip(ids("abcde"), map(REPLIES.get, voters), strict=False))
    return safety.verdicts(replies | ({"z/1": REPLIES[learner]} if learner else {}), "z/1")


def letters(found: safety.Verdicts) -> str:
    return "".join({WRONG: "w", DISPUTED: "?"}.get(each.detail, each.state[0]) for each in found.values())


def reports(nodes: str, **changes: Any) -> tuple[LedShard, Any]:
    led = LedShard(0, 1, "a/1", ids(nodes), (), tuple((each, 9) for each in ids(nodes)), 9, 0, ())
    base = StatusReply(0, (), (), reached=tuple(nodes), sizes=((0, 100),))
    return led, {node: replace(base, hosted=((0, f"{node}/1"),), **changes.get(node, {})) for node in nodes}


@pytest.mark.parametrize(
    ("voters", "learner", "expected"),
    [
        ("112", "", "iiw"),
        ("123", "", "???"),
        ("12", "", "??"),
        ("12>", "", "??u"),
        ("112--", "", "???uu"),
        ("12d", "1", "??d?"),
        ("1wd", "2", "iwdw"),
        ("!1-", "", "iiu"),
        ("!d-", "", "?du"),
        ("!dd", "", "idd"),
        ("1c2", "", "???"),
        ("cc2", "", "???"),
        ("!c-", "", "??u"),
        ("1c222", "", "wwiii"),
        ("11c22", "", "?????"),
    ],
)
def test_verdicts(voters: str, learner: str, expected: str) -> None:
    assert letters(compared(voters, learner)) == expected


@pytest.mark.parametrize("count", range(1, 6))
def test_a_voter_is_condemned_exactly_if_a_majority_of_all_voters_contradicts_it(count: int) -> None:
    for voters in map("".join, product("12d-", repeat=count)):
        for own, verdict in zip(voters, letters(compared(voters, "1")), strict=False):
            assert (verdict == "w") == (own in "12" and 2 * voters.count("21"[own == "2"]) > count), voters


@pytest.mark.parametrize(
    ("voters", "learner", "live", "may"),
    [
        ("11d", "1", "ab", True),
        ("11d", "2", "ab", False),
        ("11d", "-", "ab", False),
        ("12d", "1", "ab", False),
        ("1dd", "1", "ab", True),
        ("1d-", "1", "ab", True),
        ("1d-", "1", "abc", False),
        ("!d-", "1", "ab", False),
        ("wdd", "1", "abc", False),
        ("xx-", "1", "ab", False),
        ("xx1", "1", "abc", True),
        ("xx2", "1", "abc", False),
    ],
)
def test_a_new_voter_agrees_with_all_that_can_be_known(
    voters: str, learner: str, live: str, may: bool
) -> None:
    assert (not safety.why_not_promote(compared(voters, learner), "z/1", ids(live))) == may


@pytest.mark.parametrize(
    ("voters", "staying", "may"),
    [
        ("112", "a", True),
        ("211", "a", False),
        ("1dd", "a", False),
        ("12", "a", False),
        ("1d", "a", True),
        ("1-", "a", False),
        ("1dd11", "abc", False),
    ],
)
def test_a_lower_replication_keeps_good_copies(voters: str, staying: str, may: bool) -> None:
    assert (not safety.why_not_lower(compared(voters), ids(staying))) == may


@pytest.mark.parametrize(
    ("following", "full", "cut", "may"),
    [
        ("a", "a", "", False),
        ("a", "ab", "", True),
        ("acd", "a", "", True),
        ("acd", "ad", "", False),
        ("acd", "a", "cd", False),
    ],
)
def test_new_voters_take_the_writes_that_work_now(following: str, full: str, cut: str, may: bool) -> None:
    _, statuses = reports(
        "abcd", **dict.fromkeys(full, FULL), **{node: {"reached": ("a", "b")} for node in cut}
    )
    assert (not safety.why_no_room_after_change("abc", following, statuses)) == may


def test_a_conversion_needs_all_live_voters_and_a_majority() -> None:
    assert not safety.why_not_convert(compared("11-"), ids("ab"))
    assert safety.why_not_convert(compared("11d"), ids("abc"))
    assert safety.why_not_convert(compared("1--"), ids("a"))


@pytest.mark.parametrize(
    ("nodes", "changes", "reason"),
    [
        ("abc", {"c": DAMAGED | {"room_bytes": 100}}, ""),
        ("abc", {"c": DAMAGED | {"room_bytes": 99}}, "1 MiB more"),
        ("abc", {"c": IS_WRONG | {"room_bytes": 199}}, "1 MiB more"),
        ("abc", {"b": IS_WRONG}, "b has a replica that differs"),
        ("abc", {"b": FULL}, "b has a nearly full disk"),
        ("abc", {"b": {"reached": ("c",)}}, "no working link between a and b"),
        ("ac", {}, "only two"),
        ("abcde", {"b": DAMAGED}, "on b is rebuilt first"),
        ("abcde", {"b": DAMAGED | {"room_bytes": 0}}, ""),
    ],
)
def test_a_vote_is_given_up_only_for_a_rebuild_that_can_end(nodes: str, changes: Any, reason: str) -> None:
    why = safety.why_not_give_up("c/1", *reports(nodes, **{"c": DAMAGED} | changes))
    assert reason in why if reason else not why


def test_only_a_wrong_leader_hands_over_to_a_damaged_voter() -> None:
    assert safety.successors(*reports("abc", a=IS_WRONG, b=DAMAGED, c=FULL)) == ["c/1"]
    assert safety.successors(*reports("abc", a=IS_WRONG, b=DAMAGED, c=IS_WRONG)) == ["b/1"]
    assert safety.successors(*reports("abc", a=DAMAGED, b=DAMAGED, c=IS_WRONG)) == []


@pytest.mark.parametrize(
    ("voters", "witnesses"),
    [("11c", "abc"), ("ccc", "abc"), ("1c-", "a"), ("1cd", "a"), ("111c-", "abcd"), ("11cc-", "ab")],
)
def test_a_copy_is_confirmed_by_a_majority_of_witnesses_or_by_all_voters(voters: str, witnesses: str) -> None:
    found = compared(voters)
    assert safety.witnesses(found, found) == [*ids(witnesses)]


@pytest.mark.parametrize(
    ("voters", "live", "may"), [("11-", "abc", True), ("1c-", "abc", False), ("1c-", "ab", True)]
)
def test_a_copy_and_its_source_do_not_drop_a_live_voter_unheard(voters: str, live: str, may: bool) -> None:
    assert (not safety.why_not_promote(compared(voters, "c"), "z/1", ids(live))) == may
    assert (not safety.why_not_lower(compared(voters), ids("a"), ids(live))) == may


def test_a_voter_that_lags_takes_over_only_if_no_other_can() -> None:
    lags = {"troubles": (("caught_up", "shards [0] are catching up"),)}
    assert safety.successors(*reports("abc", a=IS_WRONG, b=lags)) == ["c/1"]
    assert safety.successors(*reports("abc", a=IS_WRONG, b=lags, c=DAMAGED)) == ["b/1"]
