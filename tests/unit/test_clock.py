"""Timeouts end while a test has frozen the clock."""

import pytest
from freezegun import freeze_time

from kvstore.apps import Experiments, Limiter, SharedCache
from kvstore.client import Client
from kvstore.errors import RateLimited, Unavailable


def test_timeouts_end_under_a_frozen_clock_and_local_limits_follow_it():
    with freeze_time("2030-01-01") as frozen, Client("127.0.0.1:1", timeout=0.05) as kv:
        with pytest.raises(Unavailable):
            kv.get("a")
        prices = SharedCache(kv, "prices", replicated=True, on_outage="open")
        assert prices.get_or_load("tea", lambda key: "3") == b"3"
        assert Experiments(kv, wait=0.05).is_enabled("flag", default=True)
        limiter = Limiter("1/10ms")
        assert limiter.allow("ann")
        with pytest.raises(RateLimited):
            limiter.acquire("ann", timeout=0.05)
        frozen.tick(60)
        assert limiter.allow("ann")
