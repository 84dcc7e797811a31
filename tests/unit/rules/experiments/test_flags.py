"""Plain flags, the switch, forced variants, several rules, and evaluation without a user."""

import re

import pytest

from kvstore.errors import InvalidArgument
from kvstore.rules.experiments import stored
from kvstore.rules.experiments.experiment import Experiment

FLAG = {"enabled": True}
SPLIT = {"variants": {"old": 1, "new": 1}}
USERS = [f"user{number}" for number in range(200)]


def assign(document, user="ann", **attributes):
    return Experiment("e", stored.read(stored.normalize(document))).assign(user, attributes)


@pytest.mark.parametrize(
    "use",
    [
        bool,
        *(lambda found, other=each: found == other for each in ("off", b"off", False, 0, 0.5)),
        lambda found: found != "on",
    ],
)
def test_a_variant_cannot_be_mistaken_for_its_name_or_value(use):
    with pytest.raises(TypeError, match=r"its \.(name|value)"):
        use(assign({"enabled": False}))


def test_variants_compare_with_each_other_and_with_none():
    on, off = assign(FLAG), assign({"enabled": False})
    assert [on == each for each in (assign(FLAG), off, None)] == [True, False, False]
    assert [on != each for each in (assign(FLAG), off, None)] == [False, True, True]
    assert len({on, off, assign(FLAG)}) == 2


def test_a_plain_flag_is_on_for_its_traffic():
    assert assign(FLAG) == ("on", True, "split")
    given = [assign(FLAG | {"traffic": "25%"}, user) for user in USERS]
    assert set(given) == {("on", True, "split"), ("off", False, "traffic")}
    assert 30 < sum(each.value for each in given) < 70


@pytest.mark.parametrize(
    ("document", "expected"),
    [
        ({"force": {"on": ["ann"]}}, ("off", False)),
        (SPLIT, ("old", "old")),
        ({"variants": {"on": 1, "off": 1}}, ("off", "off")),
        ({"variants": {"a": {"weight": 1, "value": True}, "b": {"weight": 1, "value": False}}}, ("b", False)),
        ({"variants": {"a": {"weight": 1, "value": True}}}, ("off", False)),
    ],
)
def test_what_is_switched_off_gives_everybody_the_off_variant(document, expected):
    assert {assign(document | {"enabled": False}, user) for user in ("ann", "bob", None)} == {
        (*expected, "off")
    }


@pytest.mark.slow
def test_the_new_fields_move_no_other_user():
    grown = SPLIT | FLAG | {"force": {"new": ["ann"]}, "target": [{"a": {"eq": 1}}, {"a": {"ne": 1}}]}
    assert [assign(grown, user) for user in USERS] == [assign(SPLIT, user) for user in USERS]


def test_a_forced_user_needs_neither_target_nor_traffic():
    document = SPLIT | {"traffic": 0, "target": {"a": {"eq": 1}}, "force": {"new": [101]}}
    assert assign(document, "101") == ("new", "new", "forced")
    assert not assign(document, "101").is_exposed


def test_a_user_must_meet_all_conditions_of_one_rule():
    document = FLAG | {"target": [{"a": {"eq": 1}, "b": {"eq": 1}}, {"c": {"eq": 1}}]}
    assert [assign(document, **dict.fromkeys(met, 1)).value for met in ("ab", "c", "a", "")] == [1, 1, 0, 0]


@pytest.mark.parametrize(
    ("operator", "expected"),
    [("lt", "10000"), ("le", "11000"), ("eq", "01000"), ("ge", "01100"), ("gt", "00100"), ("ne", "10111")],
)
def test_versions_are_compared_as_versions(operator, expected):
    document = FLAG | {"target": {"app": {f"version_{operator}": "2.10"}}}
    given = [assign(document, app=app).value for app in ("2.9", "2.10.0", "10.0", "latest", None)]
    assert given == [each == "1" for each in expected]


@pytest.mark.parametrize(
    ("document", "expected"),
    [
        (FLAG | {"force": {"off": ["ann"]}}, ("on", "match")),
        (FLAG | {"target": {"user": {"in": ["ann"]}}}, ("off", "target")),
        (FLAG | {"traffic": 0}, ("off", "traffic")),
        (FLAG | {"traffic": "99%"}, ("off", "no_user")),
        (SPLIT, ("old", "no_user")),
    ],
)
def test_without_a_user_only_a_split_is_undecided(document, expected):
    assert assign(document, None)[::2] == expected


@pytest.mark.parametrize(
    ("fields", "message"),
    [
        ({"enabled": "false"}, "enabled must be true or false"),
        ({"enabled": None}, "enabled must be true or false, got nothing"),
        ({"force": ["ann"]}, "force must be variants with their users"),
        ({"force": {"ann": "on"}}, "force.ann: no such variant: there are ('off', 'on')"),
        ({"force": {"on": "ann"}}, "force.on must be a list of users"),
        ({"force": {"on": [""]}}, "force.on must be a list of users, each as text"),
        ({"force": {"on": [7], "off": ["7"]}}, "force.off: '7' already gets 'on'"),
        (
            {"force": {"on": [*range(10_000)], "off": ["a"]}},
            "force.off must be a list of users, at most 10000",
        ),
        ({"target": []}, "target must be attributes with conditions"),
        ({"target": [{"a": {"eq": 1}}, {}]}, "target[1] must be attributes with conditions"),
        ({"target": [{"a": {"eq": 1}}] * 101}, "target must be at most 100 conditions"),
        ({"target": [{"a": {"eq": 1}}, {"a": {"lt": 1, "gt": 2}}]}, "target[1].a: no value meets"),
        ({"target": {"a": {"ge": "2027-01-31 23:00", "lt": "2027-01-31T08:00"}}}, "target.a: no value meets"),
        ({"target": {"a": {"gt": "2027-01-31", "lt": "2027-02-01"}}}, "target.a: no value meets"),
        ({"target": {"a": {"version_ge": 2.1}}}, "target.a.version_ge must be a version as text"),
        ({"target": {"a": {"version_ge": "2.10", "version_lt": "2.9"}}}, "target.a: no value meets"),
        ({"target": {"a": {"version_eq": "2", "version_ne": "2.0"}}}, "target.a: no value meets"),
    ],
)
def test_what_is_no_flag(fields, message):
    with pytest.raises(InvalidArgument, match="^" + re.escape(message)):
        stored.normalize(FLAG | fields)


def test_a_stored_experiment_that_cannot_work_can_still_be_switched_off():
    assert assign(SPLIT | {"traffic": "1%", "hash": "fnv1a-mod100", "enabled": False}).reason == "off"


@pytest.mark.parametrize(
    "bounds",
    [
        {"gt": "2027-01-31T09:00", "lt": "2027-01-31 17:00"},
        {"gt": "2027-01-31 09:00", "le": "2027-01-31"},
        {"ge": "2027-01-31T09:00+01:00", "le": "2027-01-31T08:00"},
    ],
)
def test_bounds_that_spell_times_are_checked_as_times(bounds):
    assert stored.normalize(FLAG | {"target": {"a": bounds}})["target"]
