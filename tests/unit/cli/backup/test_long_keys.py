"""Copied keys that are above the target's limit."""

from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from kvstore.backup.mirroring import Mirror
from kvstore.backup_format.mirror import Feeder
from kvstore.base.config.settings import Limits
from kvstore.client import Client
from kvstore.errors import Conflict, TooLarge, Unavailable
from tests.sim.stages.standby import keys
from tests.support.live_cluster import LiveCluster

A, B = "a" * 101, "b" * 101


def test_a_restore_warns_and_they_can_be_read_and_deleted_but_not_written(cluster, run, tmp_path):
    cluster.fill({A.encode(): b"1", B.encode(): b"2"})
    run("backup", "create", str(tmp_path / "b"))
    with LiveCluster(limits=Limits(key_bytes_max=100)) as target, Client(*target.endpoints) as kv:
        done = run("backup", "restore", str(tmp_path / "b"), "--endpoints", target.endpoints[0])
        assert (done.exit_code, done.stderr.count("key_bytes_max, 100")) == (0, 1)
        with pytest.raises(TooLarge):
            kv.put(A, "new")
        assert kv.get(A).value == b"1"
        with pytest.raises(Conflict):
            kv.delete(A, if_revision=1)
        assert kv.delete(A)
        for call in (kv.get, kv.delete, lambda key: kv.delete(key, if_revision=1)):
            with pytest.raises(TooLarge):
                call(A)
        ops = [{"op": op, "key": B} for op in ("incr", "get", "delete", "get", "delete")]
        results = target.ask("POST", "/v1/batch", {"ops": ops})["results"]
        assert [each["status"] for each in results] == [413, 200, 200, 413, 413]


@pytest.mark.parametrize("prefix", ["", "_etcd/{etcd}/", "_redis/{db12}/k123456"])
def test_a_mirror_warns_once_by_the_length_that_clients_see(prefix):
    target, said = (
        SimpleNamespace(call=Mock(side_effect=[Unavailable("down"), {"limits": {"key_bytes_max": 100}}])),
        [],
    )
    mirror, feeder = Mirror(None, target, said.append, may_recopy=False), Feeder(b"s", 1, is_full=True)
    mirror._feed(feeder, [keys((prefix + A[1:], "v"), (B, None), (f"_redis/{{db0}}/m{B}", "v"))] * 2)
    assert not said
    mirror._feed(feeder, [keys((prefix + A, "v")), keys((prefix + B, "v"))])
    assert ["101 bytes" in each.text for each in said] == [True]
