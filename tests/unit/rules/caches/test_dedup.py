"""A put is applied at most once, or is recognized as too old to deduplicate."""

from random import Random

from kvstore.rules.caches.dedup import EPOCH_BITS, PutStatus, RecentPuts

ANN = b"ann"


def test_a_copy_is_distinguished_from_a_new_put() -> None:
    term = RecentPuts(5, 10)
    assert term.epoch == 5 << EPOCH_BITS
    assert term.record(ANN, 1, term.epoch) is PutStatus.NEW
    assert term.record(ANN, 1, term.epoch) is PutStatus.REPEATED
    assert term.record(ANN, 2, term.epoch) is PutStatus.NEW
    assert term.record(b"bob", 1, term.epoch) is PutStatus.NEW


def test_what_began_before_the_term_is_too_old_and_so_is_any_other_epoch() -> None:
    earlier, term = RecentPuts(4, 10), RecentPuts(5, 10)
    for since in (0, earlier.epoch, term.epoch - 1, term.epoch + 1, 1 << 62):
        assert term.record(ANN, 1, since) is PutStatus.TOO_OLD
    assert term.record(ANN, 1, None) is PutStatus.NEW


def test_no_put_is_new_twice_however_many_come_between() -> None:
    """The first copy is sent in any epoch, and its duplicates arrive at any later time."""
    rng, term, puts_max = Random(1), RecentPuts(1, 5), 5
    sent: list[tuple[int, int]] = []
    done = set()
    for number in range(2000):
        sent.append((number, term.epoch))
        sequence, since = rng.choice(sent[-50:])
        found = term.record(ANN, sequence, since)
        if found is PutStatus.NEW:
            assert sequence not in done
            done.add(sequence)
        assert len(term._seen) <= puts_max
        assert len(term._seen_before) <= puts_max
    assert len(done) > 500
    assert term.epoch > (1 << EPOCH_BITS) + 50


def test_a_put_that_was_begun_just_before_the_epoch_changed_is_taken() -> None:
    term = RecentPuts(1, 2)
    began = term.epoch
    for sequence in range(3):
        term.record(ANN, sequence, term.epoch)
    assert term.epoch == began + 1
    assert term.record(ANN, 0, began) is PutStatus.REPEATED
    assert term.record(ANN, 9, began) is PutStatus.NEW
