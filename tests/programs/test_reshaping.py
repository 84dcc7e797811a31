"""Programs go on when the shard of the key space splits, and when a backup replaces the cluster."""

import pytest

from tests.programs.clients import Etcdctl, Recipes
from tests.programs.running import Failed, eventually
from tests.programs.stores import Nodes

pytestmark = pytest.mark.slow


def test_programs_go_on_through_a_split_and_a_restore_into_other_shards(tmp_path):
    with Nodes(tmp_path) as nodes:
        etcdctl = Etcdctl(nodes.addresses)
        lease = etcdctl("lease", "grant", "600")[1]
        holder = nodes.enter_context(etcdctl.start("lock", "/mutex", "--ttl=600"))
        holder.lines(1)
        waiter = nodes.enter_context(etcdctl.start("lock", "/mutex", "--ttl=600"))
        eventually(lambda: len(etcdctl.keys("/mutex/")) == 2)
        recipes = nodes.enter_context(Recipes(nodes.addresses))

        with etcdctl.watch("/app/") as watch:
            etcdctl("put", "/app/a", "1")
            assert watch.lines(3) == ["PUT", "/app/a", "1"]
            recipes.go_on()
            nodes.split()
            recipes.go_on()
            etcdctl("put", "/app/b", "2", f"--lease={lease}")
            assert watch.lines(3) == ["PUT", "/app/b", "2"]
        holder = hand_over(holder, waiter)

        recipes.rest()
        before = etcdctl.json("get", "--prefix", "/")
        # While the new cluster is empty, it would tell clients that their leases are gone.
        with holder.frozen(), recipes.frozen():
            nodes.restore_into(shards=1)
        after = etcdctl.json("get", "--prefix", "/")
        assert after["kvs"] == before["kvs"]
        assert after["header"]["revision"] >= before["header"]["revision"]
        with pytest.raises(Failed, match="compacted"):
            etcdctl("get", "/app/a", f"--rev={before['kvs'][0]['mod_revision']}")

        recipes.go_on()
        with etcdctl.watch("/app/") as watch, etcdctl.start("lock", "/mutex") as waiter:
            eventually(lambda: len(etcdctl.keys("/mutex/")) == 2)
            etcdctl("lease", "revoke", lease)
            assert watch.lines(3) == ["DELETE", "/app/b", ""]
            hand_over(holder, waiter)


def hand_over(holder, waiter):
    """The waiter must get the lock when the holder ends, and not before. Returns the new holder."""
    assert waiter.is_silent()
    assert holder.interrupt() == 0
    assert waiter.lines(1)[0].startswith("/mutex/")
    return waiter
