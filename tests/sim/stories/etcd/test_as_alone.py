"""A write has the same outcome in a batch as alone, whatever holds up the others."""

from unittest.mock import patch

import msgspec
import pytest

from kvstore.ports.etcd.api.methods import METHODS
from kvstore.ports.etcd.dispatch import EtcdPort
from kvstore.ports.etcd.fast_path.path import FastPath
from kvstore.store.etcd.space import PREFIX
from tests.sim.stages.bank import JSON
from tests.sim.stages.script import N1, N2, N3, Script, with_timeouts
from tests.support.etcd_calls import LocalCall, result_of
from tests.support.etcd_requests import guarded


class Stage(Script):
    """Each shard has one replica. `home` has etcd's keys, `away` has `far_key`, and calls go to the third."""

    def __init__(self):
        super().__init__(shards=4, replication=1, edit=with_timeouts(request_s=3.0))
        self.start()
        self.run(1.5)
        shard_of = self.process(N1).node.router.shard_of
        self.home = self.leader(shard_of(PREFIX))
        owners = {self.leader(shard_of(b"%d" % number)): str(number) for number in range(50)}
        (self.away, self.far_key), (front, _) = (each for each in owners.items() if each[0] != self.home)
        self.port = EtcdPort(self.process(front).etcd.service)
        result_of(self, self.begin("Put", {"key": b"app/a"}))

    def begin(self, name, fields, timeout_s=None):
        return LocalCall(self.port, name, METHODS[name].request(**fields), timeout_s=timeout_s)

    def pause_home(self, seconds):
        self.process(self.home).runtime.paused_until = self.world.now + seconds

    def json(self, method, target, content):
        return self.send(self.home, method, target, msgspec.json.encode(content), JSON)


def locking_flag(far_key):
    compare = {"key": (PREFIX + b"flag").decode(), "revision": {"eq": 0}}
    return {"if": [compare], "then": [{"op": "put", "key": far_key, "value": "1"}]}


def locked_key(stage):
    stage.part(stage.away)
    stage.json("POST", "/v1/txn", locking_flag(stage.far_key))
    stage.run(0.2)
    return [stage.begin("Txn", guarded(key, 0, b"1"), 1.0) for key in (b"a", b"flag", b"b")], 2


def quota(stage):
    stage.json("PUT", "/v1/quotas/app", {"etcd": "app/", "max_keys": 3})
    stage.run(2.0)
    keys = [b"app/b"] * 8 + [b"free", b"app/c", b"app/d"]
    return [stage.begin("Put", {"key": key}) for key in keys], 10


def bulk_load(stage):
    def load(count):
        return [stage.begin("Put", {"key": b"bulk", "value": bytes(60_000)}) for _ in range(count)]

    stage.pause_home(0.1)
    load(90)
    stage.run(0.02)
    calls = [stage.begin("Txn", guarded(b"%d" % number, 0, bytes(2000))) for number in range(12)]
    stage.run(0.02)
    load(200)
    return calls, 12


def deadlines(stage):
    stage.pause_home(0.5)
    calls = [stage.begin("Put", {"key": b"a"}, timeout_s) for timeout_s in (3.0, 0.1, 3.0, 0.2)]
    return calls, 2


def outcomes(trouble):
    calls, ok_count = trouble(stage := Stage())
    stage.run_until(lambda: all(each.is_ended for each in calls), 5.0, "all calls end")
    codes = [each.failure and each.failure.code for each in calls]
    assert codes.count(None) == ok_count, codes
    return codes


@pytest.mark.slow
@pytest.mark.parametrize("trouble", [locked_key, quota, bulk_load, deadlines])
def test_both_paths_give_the_same_outcomes(trouble):
    in_batches = outcomes(trouble)
    with patch.object(FastPath, "is_open", False):
        assert outcomes(trouble) == in_batches


@pytest.mark.parametrize("front", [N2, N3], ids=["new-leader", "follower"])
def test_a_batch_that_was_resent_waits_for_a_lock(front):
    """Its writes cannot run alone, because the first copy might still be applied."""
    script = Script(shards=2)
    script.start()
    shard_of = script.process(N1).node.router.shard_of
    home = shard_of(PREFIX)
    script.lead(N1, home)
    script.lead(N2, 1 - home)
    port = EtcdPort(script.process(front).etcd.service)

    def put(key):
        return LocalCall(port, "Put", METHODS["Put"].request(key=key))

    result_of(script, put(b"first"))
    far_key = next(str(each) for each in range(50) if shard_of(b"%d" % each) != home)
    script.send(N1, "POST", "/v1/txn", msgspec.json.encode(locking_flag(far_key)), JSON)
    script.part(N1, N3)
    script.run_until(lambda: script.replica(N1, home).machine.intents.locks, 1.0, "the key is locked")
    script.part(N1)
    calls = [put(key) for key in (b"a", b"flag", b"b")]
    script.run_until(lambda: all(each.is_ended for each in calls), 10.0, "all calls end")
    assert [each.failure for each in calls] == [None] * 3


def test_an_import_waits_for_a_lock():
    stage = Stage()
    stage.process(stage.away).runtime.paused_until = stage.world.now + 0.5
    stage.json("POST", "/v1/txn", locking_flag(stage.far_key))
    stage.run(0.2)
    items = [[b"a", b"1"], [b"flag", b"1"]]
    sent = stage.json("POST", "/v1/etcd/import", {"items": items})
    stage.run_until(lambda: sent.is_done, 5.0, "the import ends")
    assert sent.status == 200, sent.response.body
