"""Fixtures of the simulated cluster."""

from collections.abc import Iterator

import pytest

from tests.sim.checks.swallowed import noting_swallowed
from tests.sim.stages.rebuild_story import Story


@pytest.fixture(autouse=True)
def swallowed() -> Iterator[list[str]]:
    """A test that provokes such an exception clears this list."""
    errors: list[str] = []
    with noting_swallowed(errors):
        yield errors
    assert not errors


@pytest.fixture
def story() -> Story:
    return Story()
