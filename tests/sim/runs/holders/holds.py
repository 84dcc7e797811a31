"""Each kind of hold, as its holder and its rivals use it. The constructors acquire it, and all calls wait."""

import math
from collections.abc import Callable
from functools import partial
from itertools import cycle
from typing import Any

from chaos.etcd_requests import STORED_PREFIX
from kvstore.base.http.messages import Response
from kvstore.client import coordination
from kvstore.client.coordination import Acquisition, ClaimOptions, ClaimQueue, HeldClaim
from kvstore.client.queue_takes import Taking
from kvstore.client.queues import QueueCalls
from kvstore.client.transport.plan import ApiCall
from kvstore.errors import LeaseNotFound
from kvstore.reserved import LEASE_HOMES
from tests.sim.clients.caller import Caller
from tests.sim.clients.etcd_clients import Link
from tests.sim.world.plans import TIMEOUT_S, PlanClient
from tests.sim.world.threads import Future

AGAIN_S = 0.5
"""A renewal without an answer is repeated after this time, as by Go's client of etcd."""
QUEUES: dict[str, Callable[[str, str], ClaimQueue]] = {
    "lock": ClaimQueue.lock,
    "semaphore": partial(ClaimQueue.lock, permits=2),
    "election": ClaimQueue.election,
}
"""Each takes a name and the holder's value."""


class HttpHold:
    client: PlanClient
    key: bytes
    """Some key of the hold's shard."""
    claim: HeldClaim
    renewal: ApiCall[float]
    release: ApiCall[Any]

    def renew(self) -> bool:
        """Asks one node after the other, until one says whether the hold still exists."""
        cluster, verdict = self.client.cluster, Future()

        def answered(response: Response | None) -> None:
            if response is not None and response.status in (200, 404):
                verdict.settle(response.status == 200)

        names = cycle(self.client.rng.sample(cluster.node_ids(), len(cluster.node_ids())))
        while True:
            cluster.request(next(names), "PUT", self.renewal.target, {"KV-Timeout": "2s"}, b"", answered)
            if verdict.ended.wait(AGAIN_S):
                return verdict.result()

    def end(self) -> None:
        self.client.call(self.release)


class Lease(HttpHold):
    def __init__(self, client: PlanClient, name: str, ttl_s: float) -> None:
        self.client, self.key, self._name = client, LEASE_HOMES + name.encode(), name
        sent_at = client.now()
        granted = client.call(coordination.grant(ttl_s, name))
        self.claim = coordination.lease_claim(granted, sent_at, client.now)
        self.renewal, self.release = (
            coordination.keep_lease(name),
            coordination.revoke(name, granted.generation),
        )

    def is_held(self) -> bool:
        return has_lease(self.client, self._name)


def has_lease(client: PlanClient, name: str) -> bool:
    try:
        client.call(coordination.lease_info(name))
    except LeaseNotFound:
        return False
    return True


class Lock(HttpHold):
    """Also a permit of a semaphore, or a leadership."""

    def __init__(self, kind: str, client: PlanClient, name: str, ttl_s: float, value: str = "holder") -> None:
        queue = self._queue = QUEUES[kind](name, value)
        self.client, self.key = client, queue.key
        acquisition = Acquisition(client.core, queue, ClaimOptions(ttl_s, math.inf, TIMEOUT_S), client.now)
        (token, self.fence), self.claim = client.run(acquisition.acquire(client.event()))
        self.renewal, self.release = queue.keep(token), queue.release(token)

    def is_held(self) -> bool:
        return self.client.call(self._queue.leader()) is not None


class Job(HttpHold):
    def __init__(self, client: PlanClient, name: str, ttl_s: float) -> None:
        calls = self._calls = QueueCalls(name)
        self.client = client
        client.call(calls.put("work"))
        taken, self.claim = self._take(ttl_s, math.inf)
        self.renewal, self.release = calls.keep(taken.token), calls.release_excused(taken.token, 0.0)
        self.key = self.renewal.key

    def is_held(self, wait_s: float = 0.0) -> bool:
        """A rival tries to take it."""
        return self._take(TIMEOUT_S, wait_s) is None

    def _take(self, ttl_s: float, wait_s: float) -> Any:
        taking = Taking(self.client.core, self._calls, self.client.now)
        return self.client.run(taking.take(ttl_s, wait_s, TIMEOUT_S, self.client.event()))


class EtcdLease:
    key = STORED_PREFIX.encode()

    def __init__(self, client: PlanClient, name: str, ttl_s: float) -> None:
        self._caller = Caller(client.cluster, client.rng.randrange(2), client.rng)
        self._caller.node = partial(next, cycle(client.cluster.node_ids()))
        self._id = int(self._ask("LeaseGrant", {"TTL": int(ttl_s)})["ID"])
        self._stream: Link | None = None

    def renew(self) -> bool:
        """Repeats the request on one stream. If that ends or stays silent, it tries the next node."""
        self._verdict = verdict = Future()
        while True:
            for _ in range(2):
                self._send()
                if verdict.ended.wait(AGAIN_S):
                    return verdict.result()
            self._close()

    def is_held(self) -> bool:
        return int(self._ask("LeaseTimeToLive", {"ID": self._id}).get("TTL", 0)) >= 0

    def end(self) -> None:
        self._close()
        Link(self._caller, "LeaseRevoke", {"ID": self._id}, lambda _: None, lambda _: None)

    def _send(self) -> None:
        if (stream := self._stream) is None:
            self._stream = Link(
                self._caller, "LeaseKeepAlive", {"ID": self._id}, self._on_answer, self._close
            )
        else:
            stream.at_node(lambda: stream.call and stream.call.write(ID=self._id))

    def _on_answer(self, response: dict[str, Any]) -> None:
        self._verdict.settle(int(response.get("TTL", 0)) > 0)

    def _close(self, _error: str = "") -> None:
        if self._stream is not None:
            self._stream.close()
            self._stream = None

    def _ask(self, method: str, request: dict[str, Any]) -> dict[str, Any]:
        while True:
            link = Link(self._caller, method, request, (answer := Future()).settle, lambda _: None)
            if answer.ended.wait(self._caller.attempt_s):
                return answer.result()
            link.close()


type Hold = Lease | Lock | Job | EtcdLease
HOLDS: dict[str, Callable[[PlanClient, str, float], Hold]] = {
    "lease": Lease,
    "etcd": EtcdLease,
    "job": Job,
    **{kind: partial(Lock, kind) for kind in QUEUES},
}


def keep_trying(hold: Hold, ttl_s: float, goes_on: Callable[[float], bool]) -> bool:
    """Renews after each third of the TTL, and a last time at the end. False if the hold is gone."""
    while hold.renew():
        if not goes_on(ttl_s / 3):
            return hold.renew()
    return False
