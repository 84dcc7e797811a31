from collections import Counter

import pytest

from kvstore.rules.experiments.buckets import BUCKETS, HASHES
from kvstore.rules.experiments.document import parse_definition
from kvstore.rules.experiments.experiment import Experiment
from kvstore.rules.experiments.fnv import fnv1a32

USERS = [f"user_{number}" for number in range(20_000)]
CHI2_99 = 148.2
"""The critical value of chi-squared for 99 degrees of freedom and p = 0.001."""


def experiment(name="button", **document):
    return Experiment(name, parse_definition({"variants": {"old": 50, "new": 50}, **document}))


def names(made, users=USERS):
    return [made.assign(user, {}).name for user in users]


@pytest.mark.parametrize(
    ("text", "expected"),
    [(b"", 0x811C9DC5), (b"a", 0xE40C292C), (b"foobar", 0xBF9CF968), (b"foo", 0xA9F37ED7)],
)
def test_fnv_as_published(text, expected):
    assert fnv1a32(text) == expected
    assert fnv1a32(text[1:], fnv1a32(text[:1])) == expected


def test_buckets_stay_the_same_for_ever():
    users = ["ann", "bob", "", "käthe", "用户", "\ud800"]
    assert [HASHES["fnv1a"]("button")(user) for user in users] == [2573, 3564, 6730, 5089, 1709, 6809]
    assert [HASHES["fnv1a-mod100"]("button")(user) for user in users] == [9200, 3200, 8900, 800, 6100, 7600]


def test_the_common_formula():
    bucket = HASHES["fnv1a-mod100"]("exp1")
    assert bucket("1u") == fnv1a32(b"exp11u") % 100 * 100 == HASHES["fnv1a-mod100"]("exp11")("u")


def chi2(counts, expected):
    return sum((count - expected) ** 2 / expected for count in counts)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["button", "exp1", "exp2", "a"])
def test_buckets_are_even(name):
    bucket = HASHES["fnv1a"](name)
    counts = Counter(bucket(user) // 100 for user in USERS)
    assert chi2([counts[each] for each in range(100)], len(USERS) / 100) < CHI2_99
    assert all(0 <= bucket(user) < BUCKETS for user in USERS[:100])


@pytest.mark.slow
def test_experiments_with_similar_names_do_not_go_together():
    variants = {name: names(experiment(name)) for name in ("exp1", "exp2", "exp3", "exp11")}
    for left in variants:
        for right in variants:
            if left < right:
                both = Counter(zip(variants[left], variants[right], strict=True))
                assert chi2(both.values(), len(USERS) / 4) < 16.3  # 3 degrees of freedom, 1 in 1000


def test_weights():
    counts = Counter(names(experiment(variants={"a": 1, "none": 0, "b": 2, "c": 7, "nobody": 0})))
    assert set(counts) == {"a", "b", "c"}
    assert abs(counts["a"] - 2000) < 150
    assert abs(counts["b"] - 4000) < 200


@pytest.mark.slow
@pytest.mark.parametrize("scheme", HASHES)
def test_more_traffic_moves_nobody(scheme):
    before, seen = {}, 0
    for traffic in ("0%", "1%", "5%", "20%", "50%", "100%"):
        made = experiment(traffic=traffic, hash=scheme)
        taking_part = {user: found for user in USERS if (found := made.assign(user, {})).is_exposed}
        share = float(traffic[:-1]) / 100
        assert abs(len(taking_part) - share * len(USERS)) < 350
        assert all(taking_part[user] == found for user, found in before.items())
        outside = next((user for user in USERS if user not in taking_part), None)
        if outside is not None:
            assert made.assign(outside, {}) == ("old", "old", "traffic")
        before, seen = taking_part, seen + len(taking_part)
    assert seen > 0


def test_a_user_who_is_not_targeted_gets_the_first_variant():
    made = experiment(
        variants={"old": {"weight": 0, "value": "#fff"}, "new": {"weight": 1, "value": "#0a0"}},
        target={"country": {"in": ["de", "at"]}, "user": {"ne": "bob"}},
    )
    assert made.assign("ann", {"country": "de"}) == ("new", "#0a0", "split")
    for user, attributes in [("ann", {"country": "fr"}), ("ann", {}), ("bob", {"country": "de"})]:
        found = made.assign(user, attributes)
        assert found == ("old", "#fff", "target")
        assert not found.is_exposed


@pytest.mark.parametrize(
    ("condition", "met", "not_met"),
    [
        ({"eq": "de"}, ["de"], ["fr", None, 1, ["de"]]),
        ({"ne": "de"}, ["fr", None, 1], ["de"]),
        ({"in": ["de", "at"]}, ["at"], ["fr", None, ["at"], {}]),
        ({"not_in": ["de", "at"]}, ["fr", None, ["fr"]], ["at", ["fr", "at"], {}]),
        ({"in": [1, 2]}, [2, 2.0, "2"], ["3", "2a", 3]),
        ({"lt": 18}, [17, 17.9, "9"], [18, "100", "a", None]),
        ({"le": 18}, [18], [18.1]),
        ({"gt": 18}, [19, "100"], [18, None, "9"]),
        ({"gt": "18"}, [100, "9"], [9, "100"]),
        ({"eq": "7"}, ["7", 7], ["07", 8]),
        ({"ge": 18, "lt": 65}, [18, 64], [17, 65]),
        ({"ge": "2026-01-01"}, ["2026-02-01"], ["2025-12-31", 2027]),
        ({"contains": "beta"}, ["a beta user", ["beta"], {"beta"}], ["bet", ["bet"], None, 1]),
        ({"contains": 7}, [[7], ["7"]], ["7", [8]]),
        ({"starts_with": "/shop"}, ["/shop/x"], ["/", None, ["/shop"]]),
    ],
)
def test_conditions(condition, met, not_met):
    made = experiment(target={"it": condition})
    assert [made.assign("ann", {"it": value}).is_exposed for value in met] == [True] * len(met)
    assert [made.assign("ann", {"it": value}).is_exposed for value in not_met] == [False] * len(not_met)
