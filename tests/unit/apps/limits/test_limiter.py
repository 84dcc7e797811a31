"""The in-process limiter."""

import subprocess
import sys

import pytest

from kvstore.apps import Limiter
from kvstore.apps.limits import limiter
from kvstore.errors import InvalidArgument


@pytest.fixture
def clock(monkeypatch):
    """A clock that only the test advances."""
    now = [1000.0]
    monkeypatch.setattr(limiter.time, "monotonic_ns", lambda: int(now[0] * 1e9))
    return now


def test_a_hundred_a_minute(clock):
    limits = Limiter("100/minute")
    assert [limits.allow("ann") for _ in range(101)] == [True] * 100 + [False]
    assert limits.allow("bob")
    clock[0] += 60
    assert limits.allow("ann", cost=100)
    limits.reset("ann")
    assert limits.allow("ann", cost=100)


def test_a_leaky_bucket_says_how_long_to_wait(clock):
    limits = Limiter({"rate": "10/second", "algorithm": "leaky-bucket", "burst": 3})
    assert [limits.judge().delay_ms for _ in range(3)] == [0, 100, 200]
    assert limits.judge().retry_after_ms == 100


@pytest.mark.parametrize("limit", ["100", "many/minute", "", {"rate": 5}, {"algorithm": "x", "rate": "5/s"}])
def test_what_is_no_limit(limit):
    with pytest.raises(InvalidArgument, match="^(rate|period|algorithm) "):
        Limiter(limit)


@pytest.mark.parametrize("cost", [0, -1, 1.5, "1", 101])
def test_what_is_no_cost(cost):
    with pytest.raises(InvalidArgument, match="cost must be a whole number from 1 to 100"):
        Limiter("100/minute").allow("ann", cost)


def test_names_are_text():
    with pytest.raises(TypeError, match="name must be text, not int"):
        Limiter("100/minute").allow(7)


def test_a_limiter_needs_memory():
    with pytest.raises(InvalidArgument, match="bytes_max"):
        Limiter("100/minute", bytes_max=0)


@pytest.mark.slow
def test_a_program_that_only_limits_loads_no_node_and_no_client():
    code = "import sys, kvstore.apps; print(*(name for name in sys.modules if name.startswith('kvstore.')))"
    loaded = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True).stdout
    assert "kvstore.apps" in loaded
    assert not any(name in loaded for name in ("kvstore.node", "kvstore.client", "kvstore.store"))


@pytest.mark.parametrize("method", [Limiter.check, Limiter.judge])
def test_a_verdict_is_true_only_if_it_allows(method):
    limits = Limiter("2/day")
    assert [bool(method(limits, "eve")) for _ in range(3)] == [True, True, False]
