"""Checks that time passes while a cluster is stopped, at the end of a run.

Each shard gets a key with a short TTL, one with a long TTL, and an increment with an identity. There is also
a lease. Then all nodes stop for longer than the short TTL and the lease, and in some seeds for longer than an
identity lasts. Meanwhile one wall clock may go wrong by a day. From the moment of its start, every node is
asked for the short keys, and none may show one. The long keys must have lost the downtime and no more, the
lease must live, and no increment may be applied again.

A wall clock that is behind may keep the downtime from counting. Then only "never early" is demanded.
"""

from collections.abc import Callable
from functools import partial
from random import Random

from kvstore.base.http.messages import Response
from kvstore.node.replication.routing.staleness import UNKNOWN_AGE_S
from kvstore.types import NodeId
from tests.sim.world.cluster import SimCluster

SHORT_S, LONG_S, LEASE_S = 30, 3600, 30
DOWN_S = (40.0, 700.0)
WRONG_S = (0.0, 86_400.0, 86_400.0, -86_400.0)
LOST_S = 1.0
"""What a shard's clock may lose by a stop, besides `DRIFT` of the time for which its nodes have run."""
DRIFT = 0.1
ASK_S = 0.03
WAIT_S = 30.0


class Downtime:
    """`start` starts a node."""

    def __init__(self, cluster: SimCluster, rng: Random, start: Callable[[NodeId], object]) -> None:
        self._cluster, self._world, self._rng, self._start = cluster, cluster.world, rng, start
        self._failures: list[str] = []
        self._unseen: set[str] = set()
        """The short keys that no node has reported as gone yet."""

    def check(self) -> list[str]:
        cluster, rng = self._cluster, self._rng
        began_at = self._world.now
        lease = self._ask("POST", "/v1/leases", b'{"id":"downtime","ttl":%d}' % LEASE_S)
        counters = [key for key in self._keys("count") if _is_ok(self._increment(key))]
        long, short = (self._put(name, ttl_s) for name, ttl_s in (("long", LONG_S), ("short", SHORT_S)))
        if not short or self._world.now - began_at > LEASE_S / 3:
            return []  # The cluster is closed, or too slow for the lease.
        down_s, wrong_s = rng.choice(DOWN_S), rng.choice(WRONG_S) if self._has_three_voters() else 0.0
        self._world.note(f"all nodes stop for {down_s} s, and one wall clock moves by {wrong_s} s")
        cluster.count("downtimes")
        self._stop(down_s, wrong_s)
        if wrong_s >= 0:
            self._watch(short)
        for key in long:
            self._check_long(key, began_at, down_s, may_be_late=wrong_s < 0)
        if _is_ok(lease) and not _is_ok(self._ask("PUT", "/v1/leases/downtime/keepalive")):
            self._failures.append("a lease has ended in the downtime")
        for key in counters:
            self._increment(key)
            if (count := self._ask("GET", f"/v1/kv/{key}")) is None or count.body != b"1":
                self._failures.append(f"the retry for {key} was applied again after the downtime")
        return self._failures

    def _has_three_voters(self) -> bool:
        replicas = (each for process in self._cluster.processes.values() for each in process.replicas())
        return all(len(each.core.configuration.voters) >= 3 for each in replicas if each.core.is_leader)

    def _stop(self, down_s: float, wrong_s: float) -> None:
        cluster, rng, names = self._cluster, self._rng, sorted(self._cluster.processes)
        for name in names:
            cluster.kill(name, power_loss=rng.random() < 0.5)
        cluster.machines[rng.choice(names)].wall_offset_s += wrong_s
        self._world.run_until(self._world.now + down_s)
        for name in names:
            self._world.after(rng.choice((0.0, 0.0, rng.uniform(0, 4))), self._start, name)

    def _watch(self, keys: list[str]) -> None:
        """Ask every node for the short keys, until each key has been reported as gone."""
        self._unseen, until = set(keys), self._world.now + WAIT_S
        while self._unseen and self._world.now < until:
            for name in sorted(self._cluster.processes):
                key = self._rng.choice(sorted(self._unseen))
                target = f"/v1/kv/{key}?consistency={self._rng.choice(('linearizable', 'lease', 'stale'))}"
                self._cluster.request(name, "GET", target, {"KV-Timeout": "1s"}, b"", partial(self._see, key))
            self._world.run_until(self._world.now + ASK_S)
        self._failures += [f"life of {key} did not end in the downtime" for key in sorted(self._unseen)]

    def _see(self, key: str, response: Response | None) -> None:
        if response is None or float(_header(response, "KV-Staleness") or 0) >= UNKNOWN_AGE_S:
            return
        if response.status in (200, 404):
            self._unseen.discard(key)
        if response.status == 200 and not self._failures:
            self._failures.append(f"life of {key} ended in the downtime, but a read has shown it")

    def _check_long(self, key: str, began_at: float, down_s: float, *, may_be_late: bool) -> None:
        response = self._ask("GET", f"/v1/kv/{key}")
        running_s = self._world.now - began_at - down_s
        counted_s = LONG_S - float(_header(response, "KV-TTL") or 0)
        if counted_s > down_s + running_s * (1 + DRIFT):
            self._failures.append(f"life of {key} ends too soon: {counted_s:.1f} s are gone, of {down_s} s")
        elif counted_s < down_s - LOST_S - running_s * DRIFT and not may_be_late:
            self._failures.append(f"life of {key} ends too late: {counted_s:.1f} s are gone, of {down_s} s")

    def _keys(self, name: str) -> list[str]:
        return [self._cluster.key_in(shard, f"down-{name}-") for shard in self._cluster.shard_map.shards]

    def _put(self, name: str, ttl_s: int) -> list[str]:
        return [key for key in self._keys(name) if _is_ok(self._ask("PUT", f"/v1/kv/{key}?ttl={ttl_s}s"))]

    def _increment(self, key: str) -> Response | None:
        # The first write makes the shard delete its expired identities.
        self._ask("PUT", f"/v1/kv/{key}", b"0", {"If-None-Match": "*"})
        return self._ask("POST", f"/v1/kv/{key}?op=incr", headers={"Idempotency-Key": key})

    def _ask(
        self, method: str, target: str, body: bytes = b"", headers: dict[str, str] | None = None
    ) -> Response | None:
        """Repeats the request at any node, until the answer is no failure of the cluster."""
        until = self._world.now + WAIT_S
        while True:
            answers: list[Response | None] = []
            name = self._rng.choice(self._cluster.node_ids())
            self._cluster.request(name, method, target, headers or {}, body, answers.append)
            self._world.run_while(lambda: not answers, WAIT_S, ASK_S / 10)  # noqa: B023
            response = answers[0] if answers else None
            if (response is not None and response.status < 500) or self._world.now > until:
                return response
            self._world.run_until(self._world.now + 10 * ASK_S)


def _is_ok(response: Response | None) -> bool:
    return response is not None and response.status in (200, 201)


def _header(response: Response | None, name: str) -> str | None:
    return None if response is None else response.headers.get(name)
