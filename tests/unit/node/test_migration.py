"""When an outdated data directory may be raised."""

import pytest

from kvstore import levels
from kvstore.node.features import SUPPORTED
from kvstore.node.migration import obstacles
from kvstore.wire.peer import PROTOCOL, Hello, NodeAddress


def hello(level, supported, release="", cluster_id=b"a" * 16, member_at=0):
    address = NodeAddress("n", 1, "", "")
    facts = (level, supported, release, False, member_at)
    return Hello(PROTOCOL, "demo", cluster_id, "n", 0, 0, b"", address, *facts)


WAITS, RAISED = hello(4, SUPPORTED), hello(levels.OLDEST, SUPPORTED)
PREVIOUS = hello(levels.OLDEST, levels.OLDEST)
WIPED = hello(levels.OLDEST, SUPPORTED, cluster_id=None)


@pytest.mark.parametrize("other", [WAITS, RAISED, PREVIOUS])
def test_a_majority_suffices(other):
    assert obstacles("n1", 0, {"n2": other, "n3": "down"}, needs_majority=True) == []


def test_a_lone_node_waits_for_no_other():
    assert obstacles("n1", 0, {}, needs_majority=True) == []


@pytest.mark.parametrize("needs_majority", [True, False])
@pytest.mark.parametrize(
    ("older", "release"),
    [(hello(0, 0), "0.1.0"), (hello(4, 4, "0.5.0"), "0.5.0"), (hello(8, levels.OLDEST, "0.10.0"), "0.10.0")],
)
def test_one_older_member_stops_a_majority_and_the_operator(older, release, needs_majority):
    found = obstacles("n1", 0, {"n2": WAITS, "n3": older}, needs_majority=needs_majority)
    assert found[:-1] == [f"n3 still runs release {release}"]


@pytest.mark.parametrize(
    "answers",
    [
        {"n2": "down", "n3": "down"},
        {"n2": WIPED, "n3": "down"},
        {"n2": WAITS, "n3": "down", "n4": "down"},
        {"n1+2": WAITS, "n1+3": WAITS, "n2": "down", "n3": "down"},
    ],
)
def test_without_a_majority_of_the_machines_only_the_operator_goes_on(answers):
    found = obstacles("n1", 0, answers, needs_majority=True)
    assert "n3: down" in found
    assert "--raise-without-majority" in found[-1]
    assert obstacles("n1", 0, answers, needs_majority=False) == []


def test_a_node_that_may_have_missed_a_join_leaves_the_count_to_a_peer_with_a_newer_map():
    answers = {"n2": hello(4, SUPPORTED, member_at=8), "n3": "down"}
    (found,) = obstacles("n1", 7, answers, needs_majority=True)
    assert found.startswith("n2 has a newer list of members")
    assert obstacles("n1", 8, answers, needs_majority=True) == []


def test_one_raised_member_shows_that_a_majority_was_counted():
    answers = {"n2": "down", "n3": "down", "n4": hello(levels.OLDEST, SUPPORTED, member_at=8)}
    assert obstacles("n1", 7, answers, needs_majority=True) == []
