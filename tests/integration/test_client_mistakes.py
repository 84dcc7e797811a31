"""What has no effect gets a warning, and programs keep their own names."""

import time

import pytest

from kvstore import client, errors
from kvstore.apps import Limiter
from kvstore.client import AsyncClient, Client
from kvstore.rules.experiments.document import parse_definition
from kvstore.rules.experiments.validation import likely_mistakes
from tests.support.live_cluster import LiveCluster


@pytest.mark.slow
def test_a_lock_tells_whether_it_is_taken_and_is_no_condition(kv_cluster):
    with Client(*kv_cluster.endpoints) as kv:
        for lock in (kv.lock("asked"), kv.elect("asked", "ann")):
            with pytest.raises(TypeError, match="neither true nor false"):
                assert lock
            assert not lock.locked()
            with lock:
                assert lock.locked()


@pytest.mark.slow
async def test_a_semaphore_is_locked_when_all_permits_are_taken(kv_cluster):
    async with AsyncClient(*kv_cluster.endpoints) as kv, kv.semaphore("pair", 2):
        pair = kv.semaphore("pair", 2)
        assert not await pair.locked()
        async with pair:
            assert await pair.locked()


def test_a_rule_without_traffic_gets_a_warning():
    rules = [{"country": {"eq": "de"}, "traffic": "0%"}, {"traffic": "100%"}]
    [warning] = likely_mistakes(parse_definition({"enabled": True, "target": rules}))
    assert "target[0].traffic is 0%" in warning


def test_an_unknown_tier_is_logged_once(caplog):
    with LiveCluster(1) as cluster:
        cluster.put_policy("api", {"by": "user", "rate": "3/hour", "rates": {"tier:premium": 9}})
        with Client(*cluster.endpoints) as kv:
            limiter = Limiter(kv)
            deadline = time.monotonic() + 30
            while "premum" not in caplog.text and time.monotonic() < deadline:  # until the policies are read
                limiter.check(user="ann", tier="premum")
            for tier in ("premium", "premum"):
                limiter.check(user="bob", tier=tier)
    assert caplog.text.count("a rate for the tier") == 1


@pytest.mark.slow
def test_a_subclass_keeps_its_own_attributes(kv_cluster):
    class Own(Client):
        def __init__(self, *endpoints):
            super().__init__(*endpoints)
            self.semaphore = self._prefix = self._namespace = "own"

    with Own(*kv_cluster.endpoints) as kv, kv.lock("own"):
        with kv.batch() as batch:
            batch.put("own/a", "1")
        assert kv.namespace("own/").get("a").value == b"1"


def test_the_client_exports_every_error():
    kinds = [each for each in vars(errors).values() if isinstance(each, type)]
    kinds.remove(errors.ShardSealed)  # never leaves a node
    assert {each.__name__ for each in kinds if issubclass(each, errors.KvError)} <= set(client.__all__)
