"""Chooses the tests of `pytest --sample=SEED` and of `pytest --part=K/N`."""

from __future__ import annotations

from collections import defaultdict
from hashlib import sha256
from math import ceil

import pytest

ONE_ROW_IN = 8
ONE_FILE_IN = 4
STAGED = ("tests/sim/stories/", "tests/sim/planted/")
"""These files are cheap and have the staged planted bugs, so every sample draws rows from all of them."""


def sample(items: list[pytest.Item], seed: str) -> list[pytest.Item]:
    """Keep the slow tests of one file in four, and one row in eight of each table, rounded up. The choice
    does not depend on the other files and tables."""
    tables, left_out = defaultdict(list), set()
    for item in items:
        if item.get_closest_marker("always"):
            continue
        elif item.get_closest_marker("slow") and not _is_drawn(item.nodeid.partition("::")[0], seed):
            left_out.add(item)
        else:
            tables[_table_of(item)].append(item)
    for rows in tables.values():
        rows.sort(key=lambda item: _draw(item.nodeid, seed))
        left_out.update(rows[ceil(len(rows) / ONE_ROW_IN) :])
    return [item for item in items if item not in left_out]


def part(items: list[pytest.Item], which: str) -> list[pytest.Item]:
    """Deal the tests out in turn, so that each part gets its share of a costly table."""
    number, _, count = which.partition("/")
    if not (number.isdecimal() and count.isdecimal() and 1 <= int(number) <= int(count)):
        raise pytest.UsageError(f"--part={which}: expected K/N, with K from 1 to N")
    dealt = set(sorted(items, key=lambda item: item.nodeid)[int(number) - 1 :: int(count)])
    return [item for item in items if item in dealt or item.get_closest_marker("always")]


def _is_drawn(file: str, seed: str) -> bool:
    """A file is drawn as a whole, because its tests often share a cluster."""
    return file.startswith(STAGED) or _draw(file, seed) % ONE_FILE_IN == 0


def _draw(name: str, seed: str) -> int:
    return int.from_bytes(sha256(f"{seed} {name}".encode()).digest())


def _table_of(item: pytest.Item) -> str:
    """Default tests are sampled only when they are repeated with other versions. Their table is the file."""
    return item.nodeid.partition("[" if item.get_closest_marker("slow") else "::")[0]
