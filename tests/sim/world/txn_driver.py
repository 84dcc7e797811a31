"""The real client's `transact` and `get_all` on virtual time. They run in the threads of `threads.py`, within
`virtual_transactions`."""

from collections.abc import Callable, Sequence
from contextlib import closing, suppress
from random import Random
from typing import Any

from kvstore.client import Item
from kvstore.client.base.driver import BaseDriver
from kvstore.client.blocking.txn import Transaction, transact
from kvstore.client.transactions import read_all
from kvstore.client.transport.exchange import Event, Failure, Fault, Reply, Send, Sleep
from kvstore.client.transport.plan import Plan
from kvstore.client.transport.session import Sessions
from kvstore.errors import KvError
from kvstore.types import NodeId
from tests.sim.world import threads
from tests.sim.world.cluster import SimCluster
from tests.sim.world.kvctl import exchange

TRAVEL_S = (0.0002, 0.002)


class TxnDriver(BaseDriver):
    """With `via` it talks only to those nodes. Otherwise it follows the routes."""

    def __init__(
        self, cluster: SimCluster, rng: Random, *, via: Sequence[NodeId] = (), timeout_s: float = 5.0
    ) -> None:
        self.cluster, self.rng = cluster, rng
        self.program = threads.Program(cluster.world)
        self.lost_share = 0.0
        """Share of the answers to writes that are lost, so that the client sends the write again."""
        addresses = tuple(cluster.config.node(name).client for name in via or cluster.config.node_ids())
        super().__init__(addresses, timeout_s, is_routing=not via, is_patient=True)
        self.core.sessions = Sessions(lambda: rng.randbytes(16).hex())

    def transact[T](self, body: Callable[[Transaction], T]) -> T:
        return transact(self, body, self.timeout_s)

    def get_all(self, *keys: str) -> list[Item | None]:
        return self.call(read_all([key.encode() for key in keys]), None)

    def start(self, work: Callable[[], object]) -> threads.Future:
        """Run `work` in a thread. The future gets its result, or the store's error."""

        def run() -> None:
            try:
                future.settle(work())
            except KvError as error:
                future.settle(error)

        future = threads.Future()
        self.program.spawn(run)
        return future

    # ---- what a driver does ----------------------------------------------------------------------

    def event(self, outcome: Reply | Failure | None = None) -> Event:
        return Event.of(self.cluster.world.now, self.rng.random(), outcome)

    def drive[T](self, plan: Plan[T]) -> T:
        event = None
        with closing(plan):
            while True:
                try:
                    effect = plan.send(event)
                except StopIteration as stop:
                    return stop.value
                event = self.event(
                    threads.sleep(effect.seconds) if isinstance(effect, Sleep) else self._exchange(effect)
                )

    def in_background(self, plan: Plan[Any]) -> None:
        def run() -> None:
            with suppress(KvError):
                self.drive(plan)

        self.program.spawn(run)

    begin_survey = in_background

    def _exchange(self, send: Send) -> Reply | Failure:
        threads.sleep(self.rng.uniform(*TRAVEL_S))
        if all(node.client != send.address for node in self.cluster.config.nodes):
            return Failure(Fault.NOT_SENT, "no such node")
        outcome = exchange([self.cluster], send)
        is_write = isinstance(outcome, Reply) and "KV-Session" in send.request.headers
        if is_write and self.rng.random() < self.lost_share:
            return Failure(Fault.LOST, "connection reset")
        return outcome
