"""A cluster in which n1 leads every shard, n2 and n3 follow, and n4 has no replica; and what befalls it."""

from contextlib import contextmanager, nullcontext
from functools import partial
from unittest.mock import patch

from kvstore.types import META_SHARD
from kvstore.wire.boot_messages import ShardPlan
from tests.support import store_states
from tests.support.live_cluster import SHARDS, LiveCluster

ALL_SHARDS = (*range(SHARDS), META_SHARD)
OUTSIDER = "n4"
SETTLE_S = 7.0


class UnevenCluster(LiveCluster):
    """Its clock never follows real time, so that two of them run alike."""

    def __init__(self):
        super().__init__(4, replication=3)

    async def _start(self):
        plan = tuple(ShardPlan(shard, ("n1/1", "n2/1", "n3/1")) for shard in sorted(ALL_SHARDS))
        with patch("kvstore.node.parts.member.founding_plan", lambda *_: plan):
            await super()._start()
        self._origin_s = None
        self.lead_all("n1")

    def _now(self):
        return self._world.now

    def _is_serving(self):
        return all(map(self._leader_of, ALL_SHARDS))

    def lead_all(self, name):
        for shard in ALL_SHARDS:
            self._sim.processes[name].node.transfers.ask(shard, name)
        self._world.run_until(self._world.now + 1.0)
        assert {*map(self._leader_of, ALL_SHARDS)} == {name}
        assert not self._sim.processes[OUTSIDER].node.host.replicas


@contextmanager
def lost(cluster, names, *, is_hung=False):
    for name in names:
        if is_hung:
            cluster._sim.processes[name].runtime.paused_until = cluster.now + 1e6
        else:
            cluster.stop(name)
    cluster.advance(SETTLE_S)
    if len(names) == 1:
        cluster._call(partial(cluster.lead_all, "n2"))
    yield


@contextmanager
def restarted_without_majority(cluster):
    def restart(name):
        for replica in cluster._sim.processes[name].replicas():
            replica.machine.engine.flush()
        cluster._sim.kill(name, power_loss=False)
        cluster._start_node(name)

    with lost(cluster, ("n1", "n2")):
        cluster._call(lambda: [restart(name) for name in ("n3", OUTSIDER)])
        cluster.advance(2 * SETTLE_S)
        yield


@contextmanager
def promoted(cluster):
    with store_states.standby(cluster):
        cluster.advance(1.0)
    yield


STATES = {
    "healthy": (nullcontext, "n1 n2 n4"),
    "leader dead": (partial(lost, names=["n1"]), "n2 n3 n4"),
    "leader hung": (partial(lost, names=["n1"], is_hung=True), "n2 n3 n4"),
    "majority dead": (partial(lost, names=["n2", "n3"]), "n1 n4"),
    "majority hung": (partial(lost, names=["n1", "n2"], is_hung=True), "n3 n4"),
    "restarted without majority": (restarted_without_majority, "n3 n4"),
    "standby": (store_states.standby, "n1 n2 n4"),
    "promoted": (promoted, "n1 n2 n4"),
    "closed": (store_states.closed, "n1 n2 n4"),
}
"""How each is entered, and the nodes that are asked in it."""
