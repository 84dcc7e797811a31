"""The checker of queues, on histories in which each operation follows the one before it."""

import pytest

from chaos.checkers.queues import check
from chaos.history import Operation


def history_of(text):
    """`+a` pushes, `-a` takes, `-` finds nothing and `ab|c` reads the lists. `?` marks a lost answer."""
    for time, word in enumerate(text.split()):
        element = word.strip("+-?") or None
        kind, argument, result = {"+": ("push", element, 1), "-": ("take", None, element)}.get(
            word[0], ("lists", None, [list(part) for part in word.split("|")])
        )
        if word.endswith("?"):
            yield Operation(0, kind, "q", argument, time)
        else:
            yield Operation(0, kind, "q", argument, time, time + 0.5, "ok", result)


@pytest.mark.parametrize("text", ["- +a +b |ab -a a|b", "+a? +b |b", "+a? +b |ba", "+a +b -? -b - ab|"])
def test_the_checker_accepts_a_valid_queue_history(text):
    assert check(list(history_of(text))) == []


@pytest.mark.parametrize(
    ("text", "complaint"),
    [
        ("+a +b |b", "the push of a was acknowledged"),
        ("+a |aa", "a is there 2 times"),
        ("|a", "was pushed 0 times"),
        ("+a -a -a a|", "given to 2 clients"),
        ("+a -a |a", "the take of a was acknowledged"),
        ("+a +b -b ab|", "no client was given a"),
        ("+a +b |ba", "a was pushed before b"),
        ("+a +b -b -a ab|", "b was taken before a"),
        ("+a - |a", "found nothing while a"),
        ("+a - -a a|", "found nothing while a"),
        ("+a | |a", "the push of a was acknowledged"),
        ("+a? |a |", "later gone"),
    ],
)
def test_the_checker_rejects_an_invalid_queue_history(text, complaint):
    [violation] = check(list(history_of(text)))
    assert complaint in violation
