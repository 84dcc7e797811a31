"""The client's own plans wait at a node that hangs, is cut off, or only seems to."""

import json
from collections.abc import Callable, Iterator
from contextlib import closing
from typing import Any

import pytest

from kvstore.client import api_calls
from kvstore.client.coordination import Acquisition, ClaimOptions, ClaimQueue
from kvstore.client.queues import QueueCalls
from kvstore.client.transport.exchange import Event, Send, Sleep
from kvstore.client.transport.plan import ApiCall, ClientCore, Plan, execute
from kvstore.client.transport.routes import Routes
from kvstore.client.transport.session import Sessions
from tests.sim.stages.script import N1, N2, Script
from tests.sim.world import threads
from tests.sim.world.kvctl import endpoints, exchange

TTL_S = 5.0
ELECTION = "/v1/elections/cron"


class Waits(Script):
    """Clients of a cluster that N1 leads. Each begins at N1."""

    def __init__(self) -> None:
        super().__init__()
        self.start()
        self.lead(N1)
        self.program = threads.Program(self.world)
        self.results: dict[str, Any] = {}
        """By client, in the order in which they ended."""
        self.reroute: Callable[[Send], Send] = lambda send: send

    def close(self) -> None:
        self.program.kill()

    def hang(self, seconds: float = 1000.0) -> None:
        self.process(N1).runtime.paused_until = self.world.now + seconds

    def cut_off(self) -> None:
        self.part(N1)

    def campaign(self, name: str) -> None:
        queue, options = ClaimQueue.election("cron", name), ClaimOptions(TTL_S, 1000.0, 5.0)
        self._spawn(
            name, lambda core, start: Acquisition(core, queue, options, lambda: self.world.now).acquire(start)
        )

    def call(self, name: str, call: ApiCall[Any]) -> None:
        self._spawn(name, lambda core, start: execute(core, call, 100.0, start))

    def _spawn(self, name: str, make: Callable[[ClientCore, Event], Plan[Any]]) -> None:
        def drive() -> None:
            core = ClientCore(
                Routes([endpoints(self.cluster)]), Sessions(lambda: name.encode().hex().ljust(32, "0"))
            )
            plan = make(core, Event(self.world.now, 0.5))
            try:
                effect = next(plan)
                while True:
                    if isinstance(effect, Sleep):
                        outcome = threads.sleep(effect.seconds)
                    else:
                        outcome = exchange([self.cluster], self.reroute(effect))
                    effect = plan.send(Event.of(self.world.now, 0.5, outcome))
            except StopIteration as end:
                self.results[name] = end.value

        self.program.spawn(drive)
        self.run(0.5)


@pytest.fixture
def waits() -> Iterator[Waits]:
    with closing(Waits()) as made:
        yield made


@pytest.mark.slow
def test_a_standby_takes_over_in_its_turn() -> None:
    for fault in (Waits.hang, Waits.cut_off):
        with closing(Waits()) as waits:
            check_takeover(waits, fault)


def check_takeover(waits: Waits, fault: Callable[[Waits], None]) -> None:
    waits.campaign("first")
    waits.campaign("standby")
    later = waits.send(N2, "POST", ELECTION, b'{"ttl": "5s", "wait": "60s", "value": "later"}')
    waits.run(0.5)
    fault(waits)
    waits.run_until(lambda: "standby" in waits.results, TTL_S + 3, "a standby leads")
    assert not later.is_done


def test_a_standby_takes_over_although_a_balancer_hides_the_hung_node(waits: Waits) -> None:
    waits.campaign("first")
    waits.campaign("standby")
    waits.hang()

    def to_a_healthy_node(send: Send) -> Send:
        send.request.headers.pop("KV-Epoch", None)
        return send._replace(address=waits.cluster.config.nodes[1].client)

    waits.reroute = to_a_healthy_node
    waits.run_until(lambda: "standby" in waits.results, TTL_S + 10, "a standby leads")


@pytest.mark.slow
def test_waiters_keep_their_order_at_a_node_that_lives() -> None:
    for pause_s in (0.0, 3.5):
        with closing(Waits()) as waits:
            check_order(waits, pause_s)


def check_order(waits: Waits, pause_s: float) -> None:
    """Without a pause, the standby asks again because its request has been silent for long."""
    waits.ask(N1, "POST", ELECTION, b'{"ttl": "37s", "value": "first"}')
    waits.campaign("standby")
    later = waits.send(N2, "POST", ELECTION, b'{"ttl": "5s", "wait": "60s", "value": "later"}')
    waits.run(0.5)
    waits.hang(pause_s)
    waits.run_until(lambda: bool(waits.results) or later.is_done, 45, "there is a new leader")
    assert not later.is_done, "out of turn"
    waits.run(1.0)
    shown = json.loads(waits.ask(N2, "GET", ELECTION).body)
    assert (shown["value"], shown["waiting"]) == ("standby", 1)


@pytest.mark.slow
@pytest.mark.parametrize("fault", [Waits.hang, Waits.cut_off])
def test_long_polls_go_to_another_node(waits: Waits, fault: Callable[[Waits], None]) -> None:
    waits.call("poll", api_calls.wait_for("key", 0, 60.0))
    waits.call("take", QueueCalls("jobs").take(30.0, 10.0))
    fault(waits)
    waits.run(3.0)
    waits.put(N2, "key", "new")
    waits.ask(N2, "POST", "/v1/queues/jobs/items", b"job")
    waits.run_until(lambda: len(waits.results) == 2, 3.0, "both are answered")
    assert (waits.results["poll"].value, waits.results["take"].taken[0].value) == (b"new", b"job")


def test_long_work_goes_to_another_node(waits: Waits) -> None:
    waits.hang()
    waits.call("work", api_calls.fetch("POST", "/v1/leases", {"ttl": "9s"}, once=True))
    waits.run_until(lambda: "work" in waits.results, 6.0, "it is answered")
