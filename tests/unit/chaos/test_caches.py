"""The cache checker detects violations, and accepts correct histories."""

from random import Random

import pytest
from msgspec.structs import replace

from chaos.checkers.caches import check_caches, check_hits
from chaos.checkers.linearizability import check
from chaos.history import Operation, Outcome


def put(value: str, invoked: float, returned: float | None, outcome: Outcome = "ok") -> Operation:
    outcome = "unknown" if returned is None else outcome
    return Operation(0, "cached-put", "k", {"value": value}, invoked, returned, outcome)


def get(value: str | None, invoked: float, returned: float) -> Operation:
    result = None if value is None else {"value": value}
    return Operation(0, "cached-get", "k", None, invoked, returned, "ok", result)


def delete(invoked: float, returned: float) -> Operation:
    return Operation(0, "cached-delete", "k", None, invoked, returned, "ok")


RIGHT = {
    "hits until the next put, and misses at any time": [
        put("a", 0, 1),
        get("a", 2, 3),
        put("b", 4, 5),
        get("b", 6, 7),
        get(None, 8, 9),
        put("c", 10, 11),
        get("c", 12, 13),
    ],
    "either of two that are put at the same time": [
        put("a", 0, 5),
        put("b", 1, 4),
        get("b", 2, 3),
        get("a", 6, 7),
    ],
    "one without an answer, that comes late": [
        put("a", 0, None),
        put("b", 1, 2),
        get("b", 3, 4),
        get("a", 5, 6),
    ],
    "a miss while it is put": [put("a", 0, 5), get("a", 1, 4), get(None, 2, 6)],
}
WRONG = {
    "an older value": [put("a", 0, 1), put("b", 2, 3), get("a", 4, 5)],
    "back and forth": [put("a", 0, 9), put("b", 0, 9), get("a", 1, 2), get("b", 3, 4), get("a", 5, 6)],
    "back after a miss": [put("a", 0, 1), get(None, 2, 3), get("a", 4, 5)],
    "back after a delete": [put("a", 0, 1), delete(2, 3), get("a", 4, 5)],
    "out of nowhere": [get("a", 0, 1)],
    "before it was put": [get("a", 0, 1), put("a", 2, 3)],
    "though it was refused": [put("a", 0, 1, "refused"), get("a", 2, 3)],
}


@pytest.mark.parametrize("name", RIGHT)
def test_nothing_is_found_in(name: str) -> None:
    assert check_caches(RIGHT[name]) == []


@pytest.mark.parametrize("name", WRONG)
def test_found_is(name: str) -> None:
    assert len(check_caches(WRONG[name])) == 1


def general(number: int, operation: Operation) -> Operation:
    """The same history for the general checker, in which a miss is a write that no other client sees."""
    kind, argument = operation.kind.removeprefix("cached-"), operation.argument
    if kind == "get" and operation.result is None:
        kind, argument = "put", {"value": f"nothing {number}"}
    return replace(operation, kind=kind, argument=argument)


@pytest.mark.slow
def test_it_agrees_with_the_general_checker() -> None:
    verdicts = []
    for seed in range(3000):
        rng = Random(seed)
        values = [f"v{number}" for number in range(rng.randint(1, 3))]
        history = []
        for value in [*values, *rng.choices([None, *values], k=rng.randint(1, 4))]:
            began = rng.random() * 10
            ended = began + rng.random() * 4
            if len(history) < len(values):
                assert value is not None
                history.append(put(value, began, ended if rng.random() < 0.8 else None))
            else:
                history.append(get(value, began, ended))
        is_right = not check_caches(history)
        assert is_right == check([general(*each) for each in enumerate(history)]).valid, history
        verdicts.append(is_right)
    assert 500 < sum(verdicts) < 2500


def test_nine_of_ten_gets_are_hits() -> None:
    hits = [get("a", number, number) for number in range(9)]
    assert check_hits([*hits, get(None, 9, 9)]) == []
    assert check_hits([*hits, get(None, 9, 9), get(None, 9, 9)]) == ["of 11 gets only 9 were hits"]
