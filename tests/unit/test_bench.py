"""The benchmarks are rarely run, so this checks that their imports from the project still work."""

import sys
from importlib import import_module
from pathlib import Path
from unittest.mock import MagicMock

import pytest

from tests.support.shares import few

BENCH = Path(__file__).parents[1] / "bench"
RIVALS = ("cachebox", "etcd3gw", "growthbook", "redis", "redis.asyncio")
"""Modules of the extra `bench`. They are stubbed, so that the test also runs without that extra."""


@pytest.mark.parametrize("name", few(sorted(path.stem for path in BENCH.glob("*.py")), 5))
def test_a_benchmark_finds_what_it_imports(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    for rival in RIVALS:
        monkeypatch.setitem(sys.modules, rival, MagicMock())
    import_module(f"tests.bench.{name}")
