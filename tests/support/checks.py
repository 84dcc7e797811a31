"""Tells the failure of a check from any other exception, for the tests that plant bugs."""

import traceback
from pathlib import Path

import pytest

from tests.support.raft_invariants import InvariantViolated

TESTS = Path(__file__).parents[1]


def is_check(error: BaseException) -> bool:
    """Whether an invariant or the code of a test raised the error, and not a patch or the product."""
    if isinstance(error, InvariantViolated | pytest.fail.Exception):
        return True
    file = Path(traceback.extract_tb(error.__traceback__)[-1].filename)
    is_in_test = file.is_relative_to(TESTS) and not file.name.startswith("mutations")
    return isinstance(error, AssertionError) and is_in_test
