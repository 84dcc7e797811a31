"""While a shard or a node is unavailable, calls to the others are as fast as before. The tests use virtual
time, so they measure blocking between calls and not the speed of this machine."""

from collections.abc import Callable

import pytest

from kvstore.base.http.messages import Response
from kvstore.types import NodeId, ShardId
from kvstore.wire import peer
from tests.sim.stages.script import N1, N2, N3, Script
from tests.support.shares import few

SHARDS = 4
LEADERS = {0: N1, 1: N1, 2: N2, 3: N3}
CALLERS = 4
"""The number of callers for the failing shard, and again for the healthy shards."""
PAUSE_S = 0.02


class Callers:
    """Callers that put and get at the running nodes. Half of them use only the failing shard."""

    def __init__(self, script: Script, bad: int) -> None:
        self._script, self._rng = script, script.world.rng
        self.times: list[float] = []
        """Latencies of the calls to healthy shards."""
        self.refused: list[int] = []
        keys = [f"k{number}" for number in range(60)]
        shard_of = script.cluster.shard_of
        self._bad = [key for key in keys if shard_of(key) == bad]
        self._good = [key for key in keys if shard_of(key) != bad]
        for number in range(CALLERS):
            self._call(self._good, is_put=number % 2 == 0)
            self._call(self._bad, is_put=number % 2 == 0)

    def _call(self, among: list[str], *, is_put: bool) -> None:
        begun = self._script.world.now

        def answered(response: Response | None) -> None:
            if among is self._good:
                self.times.append(self._script.world.now - begun)
                if response is None or response.status not in (200, 201, 404):
                    self.refused.append(0 if response is None else response.status)
            again: Callable[[], None] = lambda: self._call(among, is_put=not is_put)  # noqa: E731
            self._script.world.after(self._rng.uniform(0, PAUSE_S), again)

        self._script.cluster.request(
            self._rng.choice((N1, N2)),
            "PUT" if is_put else "GET",
            f"/v1/kv/{self._rng.choice(among)}",
            {"KV-Timeout": "300ms"},
            b"v" if is_put else b"",
            answered,
        )

    def during(self, seconds: float) -> float:
        """Run for `seconds`, and return the 99th percentile of the latencies."""
        self.times.clear()
        self._script.run(seconds)
        assert len(self.times) > 100
        return sorted(self.times)[len(self.times) * 99 // 100]


def outage(kind: str) -> None:
    script = Script(shards=SHARDS)
    script.start()
    for shard, leader in LEADERS.items():
        script.lead(leader, shard)
    bad = 0 if kind == "shard" else 3
    callers = Callers(script, bad)
    before = callers.during(1.0)
    if kind == "shard":
        script.network.sift = _without(ShardId(bad))
    else:
        script.process(N3).runtime.paused_until = script.world.now + 2.0
    assert callers.during(1.5) < 2 * before, "calls to the others wait"
    assert not callers.refused
    script.check()


def _without(shard: ShardId) -> Callable[[NodeId, NodeId, peer.PeerMessage], peer.PeerMessage | None]:
    """A filter that drops all Raft messages of the shard."""

    def sift(_source: NodeId, _target: NodeId, message: peer.PeerMessage) -> peer.PeerMessage | None:
        return None if isinstance(message, peer.RaftMessages) and message.shard == shard else message

    return sift


@pytest.mark.parametrize("kind", few(["shard", "node"], 1))
def test_calls_to_others_keep_their_times(kind: str) -> None:
    outage(kind)
