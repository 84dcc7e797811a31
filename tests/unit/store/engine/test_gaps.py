"""Scans that jump over runs of tombstones return the same records, and step over each run only once."""

import random
from itertools import islice
from tempfile import TemporaryDirectory
from unittest.mock import patch

import pytest
from sortedcontainers import SortedDict

from kvstore.store.engine import gaps
from kvstore.store.engine.interface import TooManyDeleted
from tests.support.tablets import make_engines


@pytest.mark.slow
def test_rocksdb_agrees_with_an_engine_without_tombstones():
    for seed in range(6):
        with TemporaryDirectory() as folder, patch.multiple(gaps, TOMBSTONES_MIN=2, GAPS_MAX=2 + seed * 3):
            compare_engines(folder, seed)


def compare_engines(folder, seed):
    dice = random.Random(seed)
    names = sorted(b"%02d" % number + end for number in range(40) for end in (b"", b"\x00"))
    rocks, model = (make_engines(kind).open(f"{folder}/{kind}") for kind in ("rocksdb", "memory"))
    for step in range(1500):
        at = dice.randrange(len(names))
        writes = dict.fromkeys(names[at : at + dice.randrange(20)])
        writes |= dict.fromkeys(dice.sample(names, dice.randrange(4)), b"")
        model.write(writes)
        rocks.write(writes) if step % 2 else list(rocks.write_in_steps(writes))
        if step == 700:
            rocks.flush()
        bounds, reverse, limit = sorted(dice.choices(names, k=2)), dice.random() < 0.5, dice.choice([1, 99])
        found, expected = (
            list(islice(each.scan(*bounds, reverse=reverse), limit)) for each in (rocks, model)
        )
        assert found == expected, (seed, step)
    rocks.close()


class Tombstones:
    """Counts the tombstones that scans step over. As in the binding, reverse scans have no lower bound."""

    def __init__(self):
        self.records, self.gaps, self.steps = SortedDict(), gaps.Gaps(), 0

    def write(self, writes):
        self.gaps.on_write(writes)
        self.records.update(writes)

    def first(self, start, end, reverse):
        in_order = self.gaps.descending if reverse else self.gaps.ascending
        return next(in_order(self._scan, start, end, None), (None,))[0]

    def _scan(self, start, end, reverse, skipped_max):
        for count, key in enumerate(
            self.records.irange(b"" if reverse else start, end, (True, False), reverse)
        ):
            if self.records[key] is not None:
                if key >= start:
                    yield key, self.records[key]
                return
            self.steps += 1
            if count == skipped_max:
                raise TooManyDeleted


@pytest.mark.slow
@pytest.mark.parametrize("reverse", [False, True])
@pytest.mark.parametrize("backlog", [1, 50])
def test_the_front_of_a_queue_does_not_cost_the_items_that_have_left_it(reverse, backlog):
    tablet, names = Tombstones(), sorted((b"q%05d" % each for each in range(3000)), reverse=reverse)
    for at in range(0, len(names), backlog):
        tablet.write(dict.fromkeys(names[at : at + backlog], b""))
        for name in names[at : at + backlog]:
            tablet.steps = 0
            assert tablet.first(b"q", b"r", reverse) == name
            assert tablet.steps < 4 * gaps.TOMBSTONES_MIN
            tablet.write({name: None})
        assert tablet.first(b"q", b"r", reverse) is None


def test_a_reverse_scan_does_not_pay_for_the_tombstones_of_a_lower_prefix():
    tablet = Tombstones()
    tablet.write(dict.fromkeys(b"a%05d" % each for each in range(5000)))
    assert tablet.first(b"b", b"c", True) is None
    assert tablet.steps < 2 * gaps.TOMBSTONES_MIN
