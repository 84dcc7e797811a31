"""A Bloom filter library, which keeps its bits in a string."""

import importlib
import sys

import pytest
import redis

from tests.programs import installed


@pytest.mark.programs
def test_a_bloom_filter_finds_all_that_was_added_and_little_else(server, monkeypatch):
    packages = installed.pypi("larkspur==0.2.4")
    monkeypatch.setattr("sys.path", [*sys.path, str(packages)])
    larkspur = importlib.import_module("larkspur")
    with redis.from_url(server.url) as client:
        seen = larkspur.BloomFilter(client, "seen", capacity=1000, error_rate=0.01)
        seen.bulk_add([f"old {number}" for number in range(100)])
        server.disturb()
        assert [seen.add("new"), seen.add("new")] == [False, True]
        assert all(f"old {number}" in seen for number in range(100))
        assert sum(f"other {number}" in seen for number in range(100)) <= 1
