"""Chooses the tests of `pytest --sample=SEED` and of `pytest --part=K/N`."""

from __future__ import annotations

from collections import defaultdict
from hashlib import sha256
from math import ceil

import pytest

ONE_IN = 8


def sample(items: list[pytest.Item], seed: str) -> list[pytest.Item]:
    """Keep one row in eight of each table, rounded up. The choice does not depend on the other tables."""
    tables, left_out = defaultdict(list), set()
    for item in items:
        if item.get_closest_marker("middle_release"):
            left_out.add(item)
        elif not item.get_closest_marker("always"):
            tables[_table_of(item)].append(item)
    for rows in tables.values():
        rows.sort(key=lambda item: sha256(f"{seed} {item.nodeid}".encode()).digest())
        left_out.update(rows[ceil(len(rows) / ONE_IN) :])
    return [item for item in items if item not in left_out]


def part(items: list[pytest.Item], which: str) -> list[pytest.Item]:
    """Deal the tests out in turn, so that each part gets its share of a costly table."""
    number, _, count = which.partition("/")
    if not (number.isdecimal() and count.isdecimal() and 1 <= int(number) <= int(count)):
        raise pytest.UsageError(f"--part={which}: expected K/N, with K from 1 to N")
    dealt = set(sorted(items, key=lambda item: item.nodeid)[int(number) - 1 :: int(count)])
    return [item for item in items if item in dealt or item.get_closest_marker("always")]


def _table_of(item: pytest.Item) -> str:
    """Default tests are sampled only when they are repeated with other versions. Their table is the file."""
    return item.nodeid.partition("[" if item.get_closest_marker("slow") else "::")[0]
