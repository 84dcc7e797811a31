"""Drives the plans of the real Python client on virtual time, in the threads of `threads.py`."""

from contextlib import closing
from functools import partial
from random import Random

from kvstore.client.transport.exchange import Event, Failure, Reply, Sleep
from kvstore.client.transport.plan import ApiCall, ClientCore, Plan, execute
from kvstore.client.transport.routes import Routes
from kvstore.client.transport.session import Sessions
from tests.sim.world import threads
from tests.sim.world.cluster import SimCluster
from tests.sim.world.kvctl import endpoints, exchange

TIMEOUT_S = 120.0
"""Longer than any outage."""
TRAVEL_S = 0.001


class PlanClient:
    def __init__(self, cluster: SimCluster, rng: Random) -> None:
        self.cluster, self.rng = cluster, rng
        program = threads.this_program()
        routes = Routes(endpoints(cluster).split(","), lambda plan: program.spawn(partial(self.run, plan)))
        self.core = ClientCore(routes, Sessions(lambda: rng.randbytes(16).hex()))
        self.awake = threads.Event()
        """While this is cleared, the client hangs: its plans take no step, and its connections stay open."""
        self.awake.set()

    def now(self) -> float:
        return self.cluster.world.now

    def event(self, outcome: Reply | Failure | None = None) -> Event:
        return Event.of(self.now(), self.rng.random(), outcome)

    def call[T](self, call: ApiCall[T]) -> T:
        return self.run(execute(self.core, call, TIMEOUT_S, self.event()))

    def run[T](self, plan: Plan[T]) -> T:
        event = None
        with closing(plan):
            while True:
                try:
                    effect = plan.send(event)
                except StopIteration as stop:
                    return stop.value
                is_sleep = isinstance(effect, Sleep)
                outcome = None if is_sleep else exchange([self.cluster], effect)
                threads.sleep(effect.seconds if is_sleep else TRAVEL_S)
                self.awake.wait()
                event = self.event(outcome)
