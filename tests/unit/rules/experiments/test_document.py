import json
import re
from contextlib import suppress

import pytest
import yaml
from hypothesis import given, settings
from hypothesis import strategies as st

from kvstore.errors import InvalidArgument
from kvstore.rules.experiments.document import document_of, parse_definition
from kvstore.rules.experiments.experiment import Experiment


def test_a_document():
    definition = parse_definition(
        yaml.safe_load("""
            variants: {old: 50, green: {weight: 50, value: "#0a0"}}
            traffic: 20%
            target: {country: {in: [de, at]}, age: {ge: 18, lt: 65}}
        """)
    )
    assert definition.variants == (("old", 50, "old"), ("green", 50, "#0a0"))
    assert (definition.traffic, definition.hash) == (2000, "fnv1a")
    assert definition.target[1:] == (("age", "ge", 18), ("age", "lt", 65))
    assert parse_definition(document_of(definition)) == definition
    assert document_of(definition)["traffic"] == "20%"


@pytest.mark.parametrize(
    ("given", "buckets"), [("100%", 10_000), (0.2, 2000), ("0.07%", 7), (0, 0), (1, 10_000), (" 5 % ", 500)]
)
def test_traffic(given, buckets):
    definition = parse_definition({"variants": {"a": 1}, "traffic": given})
    assert definition.traffic == buckets
    assert parse_definition(document_of(definition)) == definition


def test_a_whole_weight_may_be_written_with_a_point():
    definition = parse_definition({"variants": {"a": 50.0, "b": {"weight": 50.0, "value": 1.0}}})
    assert json.dumps(document_of(definition)["variants"]) == '{"a": 50, "b": {"weight": 50, "value": 1.0}}'


OK = {"a": 1, "b": 1}


@pytest.mark.parametrize(
    ("document", "message"),
    [
        (None, "the experiment must be fields like variants, got nothing"),
        ({}, "the experiment must be fields"),
        ({"variant": OK}, "variant: no such field: did you mean variants?"),
        ({"traffic": 1}, "variants must be names with weights, like {old: 50, new: 50}, got nothing"),
        ({"variants": ["a", "b"]}, "variants must be names with weights"),
        ({"variants": {"a": 0, "b": 0}}, "variants must be 1 to 100 variants, one with a weight above 0"),
        ({"variants": {str(each): 1 for each in range(101)}}, "variants must be 1 to 100 variants"),
        ({"variants": {"a": -1}}, "variants.a must be a weight: a whole number from 0 to 1000000, got -1"),
        ({"variants": {"a": "50%"}}, "variants.a must be a weight"),
        ({"variants": {"a": {"value": 1}}}, "variants.a must be a weight"),
        ({"variants": {"a": {"wieght": 1}}}, "variants.a.wieght: no such field: did you mean weight?"),
        (
            yaml.safe_load("variants: {on: 1, off: 1}"),
            "variants must be names of 1 to 128 characters (in YAML",
        ),
        (
            {"variants": OK, "traffic": 20},
            'traffic must be a share like "20%" or 0.2, in steps of 0.01%, got 20',
        ),
        ({"variants": OK, "traffic": "0.001%"}, "traffic must be a share"),
        ({"variants": OK, "traffic": "-1%"}, "traffic must be a share"),
        ({"variants": OK, "traffic": "nan%"}, "traffic must be a share"),
        ({"variants": OK, "traffic": True}, "traffic must be a share"),
        ({"variants": OK, "hash": "md5"}, "hash must be one of fnv1a, fnv1a-mod100, got 'md5'"),
        ({"variants": OK, "hash": ["md5"]}, "hash must be one of fnv1a, fnv1a-mod100, got ['md5']"),
        ({"variants": OK, "target": ["de"]}, "target must be attributes with conditions"),
        ({"variants": OK, "target": {"land": "de"}}, "target.land must be conditions, like {in: [de, at]}"),
        (
            {"variants": OK, "target": {"land": {"not-in": []}}},
            "target.land.not-in: no such field: did you mean",
        ),
        ({"variants": OK, "target": {"land": {"in": "de"}}}, "target.land.in must be a list of 1 to 10000"),
        ({"variants": OK, "target": {"land": {"in": [["de"]]}}}, "target.land.in must be a list"),
        (
            {"variants": OK, "target": yaml.safe_load("land: {in: [de, no]}")},
            "target.land.in must be values of one kind (YAML reads no",
        ),
        (
            {"variants": OK, "target": {"age": {"ge": True}}},
            "target.age.ge must be text or a number, got True",
        ),
        (
            {"variants": OK, "target": {"age": {"starts_with": 1}}},
            "target.age.starts_with must be text, got 1",
        ),
        ({"variants": OK, "target": {"age": {"eq": None}}}, "target.age.eq must be text, a number, true or"),
        ({"variants": OK, "target": {str(n): {"eq": n} for n in range(101)}}, "target must be at most 100"),
    ],
)
def test_what_is_no_experiment(document, message):
    with pytest.raises(InvalidArgument, match="^" + re.escape(message)):
        parse_definition(document)


def test_errors_name_where_a_document_stands():
    with pytest.raises(InvalidArgument, match=r"^button.traffic must be") as caught:
        parse_definition({"variants": OK, "traffic": "much"}, "button.")
    assert caught.value.fields["field"] == "button.traffic"


NAMES = st.text(min_size=1, max_size=3)
SCALARS = st.booleans() | st.integers(-9, 9) | st.text(max_size=3)
ANYTHING = st.recursive(
    st.none() | SCALARS | st.floats(),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(NAMES, inner, max_size=3),
    max_leaves=5,
)
WANTED = {
    "in": st.lists(st.text(max_size=3) | st.integers(), min_size=1, max_size=3),
    "starts_with": st.text(max_size=3),
    **dict.fromkeys(("lt", "le", "gt", "ge"), st.integers() | st.text(max_size=3)),
    **dict.fromkeys(("eq", "ne", "contains"), SCALARS),
}
WANTED["not_in"] = WANTED["in"]


def documents(weights, **others):
    return st.fixed_dictionaries(
        {"variants": st.dictionaries(NAMES, weights, min_size=1, max_size=3)}, optional=others
    )


GOOD = documents(
    st.integers(1, 9) | st.fixed_dictionaries({"weight": st.integers(1, 9), "value": ANYTHING}),
    traffic=st.integers(0, 10_000).map(lambda buckets: f"{buckets / 100}%"),
    target=st.dictionaries(
        NAMES, st.fixed_dictionaries({}, optional=WANTED).filter(bool), min_size=1, max_size=2
    ),
    hash=st.sampled_from(["fnv1a", "fnv1a-mod100"]),
)


@pytest.mark.slow
@settings(max_examples=60, derandomize=True, database=None)
@given(GOOD, st.lists(ANYTHING, min_size=2, max_size=2))
def test_a_document_that_was_stored_means_the_same(document, found):
    definition = parse_definition(document)
    stored = parse_definition(json.loads(json.dumps(document_of(definition))))
    attributes = dict(zip(document.get("target", {}), found, strict=False))
    variants = [Experiment("x", each).assign("ann", attributes) for each in (definition, stored)]
    assert variants[0]._replace(value=None) == variants[1]._replace(value=None)


@pytest.mark.slow
@settings(max_examples=60, derandomize=True, database=None)
@given(documents(ANYTHING, traffic=ANYTHING, target=ANYTHING, hash=ANYTHING) | ANYTHING)
def test_whatever_else_is_given_is_refused_as_an_argument(document):
    with suppress(InvalidArgument):
        parse_definition(document)
