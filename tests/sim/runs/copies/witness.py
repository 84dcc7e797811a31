"""Learns what the source was at a cut, without trusting any code that copies.

It is kvctl's network. Around the one request that takes a cut, it pauses the workload and reads the source
twice. If both readings agree, they are the cut. The workload goes on between all other requests, and also
during the cuts that are not witnessed."""

from dataclasses import dataclass
from random import Random

from kvstore.client.transport.exchange import Failure, Reply, Send
from tests.sim.runs.copies.ports import Failed, Ports
from tests.sim.runs.copies.view import View, is_settled, view_of
from tests.sim.runs.copies.workload import Workload
from tests.sim.world.cluster import SimCluster
from tests.sim.world.kvctl import exchange, node_at
from tests.sim.world.threads import sleep
from tests.sim.world.world import EPOCH_S

FULL, STREAM = "/v1/backup", "/v1/changes"
OPENED = "replicas_opened"
LATE_SHARE, LATE_S = 0.1, 3.0
"""Of a mirror's steps, this share arrives a second time, up to this much later."""


@dataclass
class Sighting:
    """A cut, with the view of the source if it was witnessed."""

    asked_ms: float
    """In Unix time."""
    view: View | None
    opened_count: int
    """How many replicas the source had opened until then."""
    has_new_replica: bool = False
    """One was opened before the leases were read. It does not know their past."""
    is_resumed: bool = False


class Witness:
    """`routes` are those whose cuts it records, and `share` is how many of these it tries to witness."""

    def __init__(self, workload: Workload, clusters: list[SimCluster], rng: Random, *routes: str) -> None:
        self._workload, self._clusters, self._rng, self._routes = workload, clusters, rng, routes
        self._world, self._counts = workload.cluster.world, workload.cluster.counts
        self._ports = Ports(workload.cluster, rng)
        self.delay_s = rng.choice((0.02, 0.15, 0.3))
        self.share = 1.0
        self.cuts: list[Sighting] = []

    def seen_at(self, begun_ms: float) -> Sighting | None:
        """The cut that kvctl began to take at this time, if it was witnessed."""
        found = next((each for each in self.cuts if each.asked_ms >= begun_ms), None)
        return found if found and found.view else None

    def __call__(self, send: Send) -> Reply | Failure:
        sleep(self._rng.uniform(0.001, self.delay_s))
        route = send.request.target.partition("?")[0]
        if route == "/v1/mirror" and self._rng.random() < LATE_SHARE:
            self._world.after(self._rng.uniform(0, LATE_S), self._send_again, send)
        if route in self._routes:
            return self._cut(send._replace(pending=None))  # a sighting spans the whole request
        reply = exchange(self._clusters, send)
        if route.endswith("/leases") and self.cuts:
            self.cuts[-1].has_new_replica = self._counts[OPENED] > self.cuts[-1].opened_count
        return reply

    def _cut(self, send: Send) -> Reply | Failure:
        cut = Sighting((EPOCH_S + self._world.now) * 1000, None, self._counts[OPENED])
        if self._rng.random() < self.share:
            with self._workload.paused():
                before, reply = self._read(), exchange(self._clusters, send)
                if before and (after := self._read()) and is_settled(before, after):
                    cut.view = before
        else:
            reply = exchange(self._clusters, send)
        if isinstance(reply, Reply) and reply.status == 200:
            self._world.note(f"a cut by {send.request.target}, {'witnessed' if cut.view else 'unseen'}")
            self.cuts.append(cut)
        return reply

    def _read(self) -> View | None:
        try:
            return view_of(self._ports)
        except Failed as failure:
            self._world.note(f"the source cannot be read: {failure}")
            return None

    def _send_again(self, send: Send) -> None:
        cluster, name = node_at(self._clusters, send.address)
        cluster.request(name, *send.request, lambda _: None)
