"""A put is carried out once, or known to be too old to tell."""

from __future__ import annotations

from random import Random

from kvstore.cache.repeats import STRETCH_BITS, Found, Repeats

ANN = b"ann"


def test_a_copy_is_told_from_a_new_put() -> None:
    term = Repeats(5, 10)
    assert term.date == 5 << STRETCH_BITS
    assert term.note(ANN, 1, term.date) is Found.NEW
    assert term.note(ANN, 1, term.date) is Found.REPEATED
    assert term.note(ANN, 2, term.date) is Found.NEW
    assert term.note(b"bob", 1, term.date) is Found.NEW


def test_what_began_before_the_term_is_too_old_and_so_is_any_other_date() -> None:
    earlier, term = Repeats(4, 10), Repeats(5, 10)
    for since in (0, earlier.date, term.date - 1, term.date + 1, 1 << 62):
        assert term.note(ANN, 1, since) is Found.TOO_OLD
    assert term.note(ANN, 1, None) is Found.NEW


def test_no_put_is_new_twice_however_many_come_between() -> None:
    """The first copy is sent at any date, the others come at any time after it."""
    rng, term, puts_max = Random(1), Repeats(1, 5), 5
    sent: list[tuple[int, int]] = []
    done = set()
    for number in range(2000):
        sent.append((number, term.date))
        sequence, since = rng.choice(sent[-50:])
        found = term.note(ANN, sequence, since)
        if found is Found.NEW:
            assert sequence not in done
            done.add(sequence)
        assert len(term._seen) <= puts_max
        assert len(term._seen_before) <= puts_max
    assert len(done) > 500
    assert term.date > (1 << STRETCH_BITS) + 50


def test_a_put_that_was_begun_just_before_the_date_changed_is_taken() -> None:
    term = Repeats(1, 2)
    began = term.date
    for sequence in range(3):
        term.note(ANN, sequence, term.date)
    assert term.date == began + 1
    assert term.note(ANN, 0, began) is Found.REPEATED
    assert term.note(ANN, 9, began) is Found.NEW
