"""The checker of `python -m chaos moments` finds each kind of wrong copy."""

import pytest

from chaos.checkers.moments import ACCOUNTS, OPENING, Copy, Write, check_copy

A, B = ACCOUNTS[:2]
WRITES = [Write("early", {A: -1, B: 1}, 0, 5), Write("open", {}, 0, None), Write("late", {}, 30, 35)]
RIGHT = dict.fromkeys(ACCOUNTS, str(OPENING)) | {A: str(OPENING - 1), B: str(OPENING + 1), "early": ""}


@pytest.mark.parametrize(
    ("changes", "words"),
    [
        ({"open": ""}, None),
        ({A: str(OPENING)}, "the total is"),
        ({A: str(OPENING), B: str(OPENING)}, "the balances are not"),
        ({A: str(OPENING), B: str(OPENING), "early": None}, "lacks early"),
        ({"late": ""}, "has late"),
        ({"stray": ""}, "no client wrote"),
    ],
)
def test_a_copy_is_judged(changes, words):
    keys = {key: value for key, value in (RIGHT | changes).items() if value is not None}
    assert [words in text for text in check_copy(Copy("c", keys, 10, 20), WRITES)] == [True] * bool(words)
