"""What `pytest --sample` keeps."""

from collections import Counter
from typing import NamedTuple

from tests.selection import sample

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
