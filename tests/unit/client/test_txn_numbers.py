"""Bounded incrs and compares of numbers, in both clients."""

# ruff: noqa: F811 - the fixtures are imported

from random import Random

import msgspec
import pytest

from kvstore.base.encoding.txn_bodies import TxnDocument
from kvstore.base.encoding.txn_bodies import tests_of as parsed_tests
from kvstore.client import InvalidArgument, NotANumber, OutOfRange, op, when
from tests.support.either_client import cluster, kv  # noqa: F401


def test_a_bound_fails_the_commit_and_is_named(kv):
    def buy(t):
        t.put("order", "")
        t.incr("seats", -1, min=0)
        t.incr("seats", -1, min=-5)
        t.incr("seats", 5)

    with pytest.raises(OutOfRange, match=r"^0 - 1 is below the minimum 0: key 'seats'") as caught:
        kv.namespace("shop/").transact(buy)
    assert [caught.value.fields[name] for name in ("key", "value", "min")] == ["seats", 0, 0]
    assert kv.count(prefix="shop/") == 0
    with pytest.raises(OutOfRange, match=r"^0 \+ 7 is above the maximum 5: key 'n'"):
        kv.commit([], [op.incr("m"), op.incr("n", 7, max=5)])


def test_only_the_write_that_creates_a_key_gives_it_a_ttl(kv):
    def body(t):
        for key, ttls in {"a": ("1h", None), "b": (None, "1h"), "old": ("1h",)}.items():
            for ttl in ttls:
                t.incr(key, ttl=ttl)
        t.delete("again")
        t.incr("again", ttl="1h")
        return t.get_all("a", "b", "old", "again")

    kv.commit([], [op.put("old", "1"), op.put("again", "9")])
    for items in (kv.transact(body), kv.get_all("a", "b", "old", "again")):
        assert [(item.text, item.ttl_s is None) for item in items] == [
            ("2", False),
            ("2", True),
            ("2", True),
            ("1", False),
        ]


def test_the_writes_of_one_key_act_as_if_they_ran_in_order(kv):
    rng, outcomes = Random(3), set()

    def run(on, key, steps):
        for name, arguments, bounds in steps:
            getattr(on, name)(key, *arguments, **bounds)

    def draw():
        if (share := rng.random()) < 0.3:
            return (
                ("delete", (), {}) if share < 0.1 else ("put", ("2",), {}) if share < 0.2 else ("get", (), {})
            )
        bounds = {"min": rng.choice((None, -2, 0)), "max": rng.choice((None, 2, 4))}
        return "incr", (rng.randint(-2, 2),), bounds

    def outcome_of(key, work):
        kv.put(key, "1")
        try:
            work()
        except OutOfRange:
            return "refused"
        return (item := kv.get(key)) and item.text

    for _ in range(60):
        steps = [draw() for _ in range(rng.randint(2, 4))]
        expected = outcome_of("plain", lambda: run(kv, "plain", steps))  # noqa: B023
        assert outcome_of("k", lambda: kv.transact(lambda t: run(t, "k", steps))) == expected, steps  # noqa: B023
        assert expected != "refused" or kv.get("k").text == "1"
        outcomes.add(expected == "refused")
    assert outcomes == {False, True}


def test_numbers_are_compared_as_numbers(kv):
    def pay():
        return bool(kv.commit([when("wallet").number.ge(30)], [op.incr("wallet", -30)]))

    assert kv.commit([when("wallet").number.eq(0), when("wallet").number.gt(-1)], [op.put("wallet", "5")])
    assert not pay()
    assert kv.commit([when("wallet").bytes.ge("30")], [op.put("wallet", "100")])
    assert pay()
    kv.put("wallet", "70.5")
    with pytest.raises(NotANumber, match="wallet"):
        pay()


def parse(**compare):
    return parsed_tests(msgspec.convert({"if": [{"key": "k", **compare}]}, TxnDocument))


@pytest.mark.parametrize(
    "operand", ["30", "0", "-5", "+5", "0.5", ".5", "1e3", "1,000", " 30", "30\n", '"30"']
)
def test_bytes_are_not_ordered_against_what_looks_like_a_number(operand):
    with pytest.raises(InvalidArgument, match=r"\.number\.ge.*\.bytes\.ge"):
        when("k").value.ge(operand)
    with pytest.raises(InvalidArgument, match=r"number.*value_b64"):
        parse(value={"lt": operand})
    assert when("k").value.ne(operand).operand == parse(value={"eq": operand})[0].operand


@pytest.mark.parametrize("operand", ["030", "00", "2027-01-09", "1.2.3", "v1", "", "-"])
def test_other_operands_are_ordered_as_bytes(operand):
    assert when("k").value.ge(operand).operand == parse(value={"lt": operand})[0].operand


@pytest.mark.parametrize(
    "compare", [{"count": {"eq": 1}}, {"prefix": "a"}, {"prefix": "a", "count": {"eq": 1}}, {"number": {}}]
)
def test_a_compare_is_of_a_key_or_of_a_range(compare):
    with pytest.raises(InvalidArgument, match=r"\$\.if\[0\]"):
        parse(**compare)
