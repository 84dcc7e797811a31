"""Compares what differs from a release with the list in `differences.txt`."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

LIST = Path(__file__).with_name("differences.txt")


def assert_listed(release: str, found: Mapping[str, str], *, of_tests: bool) -> None:
    """`found` has a description of each test, or else of each sample file, that differs."""
    listed = set()
    for line in LIST.read_text().splitlines():
        what, _, reason = line.partition(" -- ")
        if what.startswith(f"{release} ") and ("::" in what) == of_tests:
            assert reason, f"{what} has no reason"
            listed.add(what.removeprefix(f"{release} "))
    problems = [f"{release} {name} is broken:\n{found[name]}" for name in found if name not in listed]
    problems += [f"{release} {name} no longer differs: remove its line" for name in listed - found.keys()]
    assert not problems, "\n\n".join(problems)
