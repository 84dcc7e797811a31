"""Attributes of the types that programs have at hand."""

from datetime import UTC, date, datetime, timedelta, timezone
from decimal import Decimal
from enum import Enum
from uuid import UUID

import pytest

from kvstore.apps.flags.attributes import Attributes
from kvstore.rules.experiments.document import parse_definition
from kvstore.rules.experiments.experiment import Experiment

Plan = Enum("Plan", {"FREE": "free", "SECOND": 2})
ID = UUID(int=7)


@pytest.fixture
def meets(request):
    def meets(conditions, value):
        definition, name = parse_definition({"enabled": True, "target": {"a": conditions}}), request.node.name
        return (
            Experiment(name, definition, convert=Attributes(name).convert).assign("ann", {"a": value}).value
        )

    return meets


@pytest.mark.parametrize(
    ("given", "written", "other"),
    [
        (ID, str(ID), str(UUID(int=8))),
        (Decimal("9.90"), 9.9, 9.91),
        (Decimal(2**60 + 1), 2**60 + 1, 2**60 + 2),
        (date(2027, 1, 31), "2027-01-31", "2027-02-01"),
        (datetime(2027, 2, 1, 1, tzinfo=timezone(timedelta(hours=2))), "2027-01-31T23:00:00Z", "2027-02-01"),
        (Plan.FREE, "free", "pro"),
        (Plan.SECOND, 2, 3),
    ],
)
def test_a_value_counts_as_the_text_or_number_that_stands_for_it(meets, caplog, given, written, other):
    assert meets({"eq": written, "in": [written], "ne": other, "not_in": [other], "lt": other}, given)
    assert meets({"contains": written, "not_in": [other]}, [given])
    for excluding in ({"ne": written}, {"not_in": [written]}):
        assert not meets(excluding, given)
        assert not meets(excluding, [other, given])
    assert not caplog.text


@pytest.mark.parametrize(
    "given", [object(), {"id": 7}, b"7", Decimal("NaN"), [[7]]], ids=lambda each: type(each).__name__
)
@pytest.mark.parametrize("conditions", [{"ne": 7}, {"not_in": [7]}, {"version_ne": "7"}, {"ge": 7}])
def test_what_cannot_be_compared_meets_no_condition_and_is_logged_once(meets, caplog, conditions, given):
    assert [meets(conditions, given), meets(conditions, given)] == [False, False]
    assert caplog.text.count("compares with") == 1


@pytest.mark.parametrize(
    ("written", "excluded", "other"),
    [
        *((7, each, "9") for each in ("7", "07", "7.0")),
        (7, "7", "seven"),
        (2**60 + 1, str(2**60 + 1), str(2**60)),
        (-1.5, "-1.50", "1.5"),
        ("7", 7, 9),
        ("007", 7, "7"),
        (True, "true", "false"),
        ("false", False, True),
    ],
)
def test_a_negation_excludes_a_value_whether_it_comes_as_text_or_not(meets, written, excluded, other):
    for excluding in ({"ne": written}, {"not_in": [written]}):
        assert [meets(excluding, each) for each in (excluded, [other, excluded])] == [False, False]
        assert [meets(excluding, each) for each in (other, [other])] == [True, True]


def test_a_version_is_excluded_if_it_comes_as_a_number(meets):
    assert [meets({"version_ne": "2.10"}, each) for each in (2.10, 3)] == [False, True]


@pytest.mark.parametrize(("written", "given"), [(7, "7"), ("7", 7), (True, "true"), (1.5, "1.50")])
def test_a_text_equals_what_it_spells(meets, caplog, written, given):
    assert meets({"in": [written]}, given)
    assert meets({"eq": written}, given)
    assert not caplog.text


@pytest.mark.parametrize(("written", "given"), [(7, "seven"), ("seven", 7), ("ON", True)])
def test_other_text_equals_no_number_but_not_silently(meets, caplog, written, given):
    assert not meets({"in": [written]}, given)
    assert f"but got a value of the type {type(given).__name__}" in caplog.text


@pytest.mark.parametrize(
    ("given", "written", "sign"),
    [
        (datetime.fromisoformat("2027-01-31T01"), "2027-01-31 10:00:00", -1),
        (datetime.fromisoformat("2027-01-31T10"), "2027-01-31 10:00", 0),
        (datetime.fromisoformat("2027-01-31T15"), "2027-01-31T10:00:00-05:00", 0),
        (datetime(2027, 1, 31, 11, tzinfo=UTC), "2027-01-31T10:00:00-05:00", -1),
        (datetime(2027, 1, 31, 10, 0, 0, 5000, UTC), "2027-01-31T10:00:00Z", 1),
        (datetime(2027, 2, 1, 1, tzinfo=timezone(timedelta(hours=2))), "2027-01-31", 0),
        (datetime.fromisoformat("2027-02-01"), "2027-01-31", 1),
        (date(2027, 1, 31), "2027-01-31T00:00:00Z", 0),
        (date(2027, 1, 31), "2027-01-31 10:00", -1),
        (UUID(int=0xAB), str(UUID(int=0xAB)).upper(), 0),
        (UUID(int=0xAB), UUID(int=0xAB).hex, 0),
        (UUID(int=0xAB), str(UUID(int=0xAC)).upper(), -1),
        (date(2027, 1, 31), "2027-13-45", -1),
        ("2027-01-31T01:00:00", "2027-01-31 10:00:00", -1),
    ],
)
def test_a_date_or_uuid_is_compared_by_value(meets, given, written, sign):
    expected = {"lt": sign < 0, "le": sign <= 0, "gt": sign > 0, "ge": sign >= 0, "eq": not sign}
    assert {each: meets({each: written}, given) for each in expected} == expected
    assert meets({"in": ["x", written]}, given) == meets({"contains": written}, [given]) == (not sign)
    assert meets({"ne": written}, given) == meets({"not_in": [written]}, [given]) == bool(sign)
