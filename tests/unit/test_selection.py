"""What `pytest --sample` keeps."""

from argparse import Namespace
from collections import Counter
from typing import NamedTuple

import pytest

from tests.selection import chosen, sample, some_rows, some_tests

SEEDS = [str(seed) for seed in range(200)]


class Item(NamedTuple):
    nodeid: str
    marks: str = "slow"

    def get_closest_marker(self, name):
        return name in self.marks.split()


def test_a_file_is_drawn_as_a_whole_by_a_quarter_of_the_seeds():
    files = [[Item(f"tests/test_{number}.py::test_{name}") for name in "ab"] for number in range(20)]
    drawn = Counter()
    for seed in SEEDS:
        kept = sample([item for file in files for item in file], seed)
        for number, file in enumerate(files):
            assert [item for item in file if item in kept] == sample(file, seed)
            assert sample(file, seed) in ([], file)
            drawn[number] += file[0] in kept
    assert all(25 < count < 75 for count in drawn.values())


def test_every_sample_has_the_marked_tests_the_stories_and_a_share_of_each_repeated_file():
    kept = [
        Item("tests/test_old.py::test_seed[1]", "slow always"),
        Item("tests/test_old.py::test_seed[2]", "slow always"),
        Item("tests/sim/stories/test_disks.py::test_without_its_guard"),
        Item("tests/unit/test_client.py::test_repeated", ""),
    ]
    assert all(sample(kept, seed) == kept for seed in SEEDS)


def test_a_sample_has_an_eighth_of_a_table_and_the_seeds_reach_every_row():
    rows = [Item(f"tests/sim/stories/test_moves.py::test_move[{number}]") for number in range(17)]
    samples = [sample(rows, seed) for seed in SEEDS]
    assert {len(each) for each in samples} == {3}
    assert {row for each in samples for row in each} == {*rows}


def test_some_rows_keep_every_test_and_the_seeds_reach_every_row():
    rows = [Item(f"tests/test_a.py::test_table[{number}]", "soak") for number in range(7)]
    kept = [Item("tests/test_a.py::test_table[old]", "soak always"), Item("tests/test_a.py::test_lone")]
    samples = [some_rows(rows + kept, seed, 3) for seed in SEEDS]
    assert all(each[3:] == kept for each in samples)
    assert {row for each in samples for row in each[:3]} == {*rows}


@pytest.mark.parametrize(("count", "shares"), [(1, [1]), (2, [1, 1]), (5, [1, 2, 2]), (99, [1, 2, 9])])
def test_some_tests_come_from_the_files_in_turn_and_the_seeds_reach_them_all(count, shares):
    tests = [Item(f"tests/test_{size}.py::test_{number}") for size in (1, 2, 9) for number in range(size)]
    last = Item("tests/test_9.py::test_restart", "soak always")
    reached = set()
    for seed in SEEDS:
        *drawn, kept = some_tests([*tests, last], seed, count)
        assert kept == last
        assert sorted(Counter(each.nodeid.partition("::")[0] for each in drawn).values()) == shares
        reached.update(drawn)
    assert reached == {*tests}


@pytest.mark.parametrize(("seed", "rows", "tests"), [(None, 2, None), ("1", 2, 2), ("1", None, 0)])
def test_a_size_needs_a_seed_and_must_be_one_positive_number(seed, rows, tests):
    with pytest.raises(pytest.UsageError, match="--sample=SEED"):
        chosen([], Namespace(sample=seed, rows=rows, tests=tests, part=None))
