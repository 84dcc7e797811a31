"""Chooses the tests of `pytest --sample=SEED`, alone or with `--rows` or `--tests`, and of `--part=K/N`."""

from argparse import Namespace
from collections import defaultdict
from collections.abc import Callable
from hashlib import sha256
from math import ceil

import pytest

ONE_ROW_IN = 8
ONE_FILE_IN = 4
STAGED = ("tests/sim/stories/", "tests/sim/planted/")
"""These files are cheap and have the staged planted bugs, so every sample draws rows from all of them."""


def chosen(items: list[pytest.Item], option: Namespace) -> list[pytest.Item]:
    """Apply the options of the command line."""
    sizes = [each for each in (option.rows, option.tests) if each is not None]
    if sizes and not (option.sample and len(sizes) == 1 and sizes[0] > 0):
        raise pytest.UsageError("expected --sample=SEED with either --rows=N or --tests=N, and N above 0")
    if option.rows:
        items = some_rows(items, option.sample, option.rows)
    elif option.tests:
        items = some_tests(items, option.sample, option.tests)
    elif option.sample:
        items = sample(items, option.sample)
    return part(items, option.part) if option.part else items


def sample(items: list[pytest.Item], seed: str) -> list[pytest.Item]:
    """Keep the slow tests of one file in four, and one row in eight of each table, rounded up. The choice
    does not depend on the other files and tables."""
    drawn = [item for item in items if not item.get_closest_marker("slow") or _is_drawn(_file_of(item), seed)]
    tables = _shuffled(drawn, _table_or_file_of, seed)
    return _in_order(items, _first_rows(tables, ONE_ROW_IN))


def some_rows(items: list[pytest.Item], seed: str, one_in: int) -> list[pytest.Item]:
    """Keep every test, with one row in `one_in` of its table, rounded up. The rows are drawn independently of
    those of `sample`, which have run on the same commit."""
    return _in_order(items, _first_rows(_shuffled(items, _table_of, f"{seed} rows"), one_in))


def some_tests(items: list[pytest.Item], seed: str, count: int) -> list[pytest.Item]:
    """Keep `count` tests or rows, taken from the files in turn. This is for tests that take minutes each."""
    files = _shuffled(items, _file_of, seed)
    turns = {item: (at, _draw(file, seed)) for file, tests in files.items() for at, item in enumerate(tests)}
    return _in_order(items, set(sorted(turns, key=turns.__getitem__)[:count]))


def part(items: list[pytest.Item], which: str) -> list[pytest.Item]:
    """Deal the tests out in turn, so that each part gets its share of a costly table."""
    number, _, count = which.partition("/")
    if not (number.isdecimal() and count.isdecimal() and 1 <= int(number) <= int(count)):
        raise pytest.UsageError(f"--part={which}: expected K/N, with K from 1 to N")
    return _in_order(items, set(sorted(items, key=lambda item: item.nodeid)[int(number) - 1 :: int(count)]))


def _shuffled(
    items: list[pytest.Item], group_of: Callable[[pytest.Item], str], seed: str
) -> dict[str, list[pytest.Item]]:
    """Group the tests that may be left out, each group in the order of the draw."""
    groups = defaultdict(list)
    for item in sorted(items, key=lambda item: _draw(item.nodeid, seed)):
        if not item.get_closest_marker("always"):
            groups[group_of(item)].append(item)
    return groups


def _first_rows(tables: dict[str, list[pytest.Item]], one_in: int) -> set[pytest.Item]:
    return {row for rows in tables.values() for row in rows[: ceil(len(rows) / one_in)]}


def _in_order(items: list[pytest.Item], chosen: set[pytest.Item]) -> list[pytest.Item]:
    return [item for item in items if item in chosen or item.get_closest_marker("always")]


def _is_drawn(file: str, seed: str) -> bool:
    """A file is drawn as a whole, because its tests often share a cluster."""
    return file.startswith(STAGED) or _draw(file, seed) % ONE_FILE_IN == 0


def _draw(name: str, seed: str) -> int:
    return int.from_bytes(sha256(f"{seed} {name}".encode()).digest())


def _table_or_file_of(item: pytest.Item) -> str:
    """Default tests are sampled only when they are repeated with other versions. Their table is the file."""
    return _table_of(item) if item.get_closest_marker("slow") else _file_of(item)


def _table_of(item: pytest.Item) -> str:
    return item.nodeid.partition("[")[0]


def _file_of(item: pytest.Item) -> str:
    return item.nodeid.partition("::")[0]
