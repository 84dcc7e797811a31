import re
from collections import Counter

import pytest

from kvstore.errors import InvalidArgument
from kvstore.rules.experiments.document import parse_definition
from kvstore.rules.experiments.experiment import Experiment
from kvstore.rules.experiments.validation import validate_definition


def checked(**fields):
    definition = parse_definition({"variants": {"a": 1, "b": 1}} | fields)
    validate_definition(definition)
    return definition


@pytest.mark.parametrize(
    ("fields", "message"),
    [
        ({"traffic": "1%"}, "so 2% would take part instead of 1%: a traffic of 2% works"),
        ({"traffic": "20.5%"}, "instead of 20.5%: a traffic of 20% works"),
        ({"variants": {"a": 995, "b": 5}}, "variants.b: no user would get it"),
        ({"hash": "fnv1a", "traffic": "0.01%"}, "variants.a: no user would get it"),
        ({"hash": "fnv1a", "variants": {"a": 1, "b": 10**6}}, "choose weights that are closer"),
    ],
)
def test_shares_that_the_hash_cannot_give_are_refused(fields, message):
    with pytest.raises(InvalidArgument, match=re.escape(message)):
        checked(**{"hash": "fnv1a-mod100"} | fields)


@pytest.mark.parametrize("weights", [(1, 1), (1, 1, 1), (90, 10), (0, 3, 7)])
def test_a_traffic_that_mod100_takes_is_exact_and_starves_nobody(weights):
    variants = {f"v{number}": weight for number, weight in enumerate(weights)}
    taken = []
    for percent in range(1, 101):
        try:
            experiment = Experiment(
                "e", checked(variants=variants, traffic=f"{percent}%", hash="fnv1a-mod100")
            )
        except InvalidArgument:
            continue
        taken.append(percent)
        experiment._bucket_of = lambda user: int(user) * 100
        found = (experiment.assign(str(user), {}) for user in range(100))
        counts = Counter(each.name for each in found if each.is_exposed)
        assert counts.total() == percent
        assert counts.keys() == {name for name, weight in variants.items() if weight}
    assert {30, 100} <= set(taken)


@pytest.mark.parametrize(
    ("conditions", "message"),
    [
        ({"in": ["01067", 10115]}, "10115 is a number among texts"),
        ({"not_in": ["1.2.3", 1.5]}, "1.5 is a number among texts"),
    ],
)
def test_a_slip_is_refused_in_a_file_but_not_in_an_import(conditions, message):
    definition = checked(target={"x": conditions})
    with pytest.raises(InvalidArgument, match=message):
        validate_definition(definition, is_by_hand=True)


@pytest.mark.parametrize("wanted", [["none", 0.5], ["all", 7]])
def test_a_list_may_have_words_and_numbers(wanted):
    definition = checked(target={"x": {"in": wanted}})
    validate_definition(definition, is_by_hand=True)
    assert [Experiment("e", definition).assign("ann", {"x": each}).reason for each in wanted] == ["split"] * 2


def test_a_number_names_the_user_with_its_digits():
    experiment = Experiment("e", checked(target={"user": {"not_in": [101, "bob"]}}))
    assert [experiment.assign(user, {}).reason for user in ("101", "102")] == ["target", "split"]


@pytest.mark.parametrize(
    "target",
    [
        {"user": {"lt": 500}},
        {"user": {"ne": True}},
        {"user": {"in": ["ann", 1.5]}},
        {"age": {"ge": 65, "lt": 18}},
        {"age": {"gt": 18, "le": 18}},
        {"age": {"ge": 18, "le": 18, "ne": 18}},
        {"age": {"ge": 18, "lt": "65"}},
        {"age": {"ge": 18, "starts_with": "1"}},
        {"age": {"ge": 18, "contains": "1"}},
        {"zip": {"starts_with": "1", "ge": "2"}},
        {"zip": {"starts_with": "3", "lt": "2"}},
        {"land": {"eq": "de", "in": ["at"]}},
        {"land": {"in": ["de", "at"], "not_in": ["at", "de"]}},
    ],
)
def test_a_target_that_nobody_can_meet_is_refused(target):
    with pytest.raises(InvalidArgument, match=rf"^target\.{next(iter(target))}"):
        checked(target=target)


@pytest.mark.parametrize(
    ("conditions", "value"),
    [
        ({"ge": 18, "le": 18}, 18),
        ({"gt": 18, "lt": 19}, 18.5),
        ({"in": ["de", "at"], "ne": "de"}, "at"),
        ({"starts_with": "1", "gt": "15", "lt": "2", "contains": "7"}, "17"),
        ({"contains": 7, "ne": 8}, [7]),
    ],
)
def test_a_target_that_somebody_meets_is_taken(conditions, value):
    assert Experiment("e", checked(target={"x": conditions})).assign("ann", {"x": value}).is_exposed


def test_the_variants_on_and_off_need_values():
    with pytest.raises(InvalidArgument, match="enabled: true, traffic: 50%"):
        checked(variants={"on": 50, "off": 50})
    checked(variants={"on": {"weight": 50, "value": True}, "off": {"weight": 50, "value": False}})
    checked(variants={"on": 1, "off": 1, "auto": 1})


@pytest.mark.parametrize(
    ("conditions", "message"),
    [
        *(({each: ""}, "is empty, so every text") for each in ("starts_with", "ends_with", "contains")),
        ({"ge": "31.01.2027"}, "is not compared as a date"),
    ],
)
def test_an_empty_text_or_a_misspelt_bound_is_refused_by_the_nodes_too(
    conditions: dict[str, str], message: str
) -> None:
    with pytest.raises(InvalidArgument, match=message):
        checked(target={"x": conditions})
