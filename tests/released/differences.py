"""Compares what differs from the last release with the list in `differences.txt`."""

from collections.abc import Mapping
from pathlib import Path

LIST = Path(__file__).with_name("differences.txt")


def assert_listed(found: Mapping[str, str], *, of_tests: bool) -> None:
    """`found` has a description of each test, or else of each sample file, that differs."""
    listed = set()
    for line in LIST.read_text().splitlines():
        what, _, reason = line.partition(" -- ")
        if what and not what.startswith("#") and ("::" in what) == of_tests:
            assert reason, f"{what} has no reason"
            listed.add(what)
    problems = [f"{name} is broken:\n{found[name]}" for name in found if name not in listed]
    problems += [f"{name} no longer differs: remove its line" for name in listed - found.keys()]
    assert not problems, "\n\n".join(problems)
