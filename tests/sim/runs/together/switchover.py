"""Switchovers that are cancelled while the other parts run, and the real client, which must follow the one
that `Mirror` completes at the end."""

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any

from kvstore.client import api_calls, op
from kvstore.client.blocking.driver import Driver
from kvstore.client.transport.exchange import Failure, Fault, Reply, Send
from kvstore.client.transport.session import Sessions
from kvstore.errors import KvError, NotApplied, OutcomeUnknown
from tests.sim.runs.together.part import Part
from tests.sim.world.kvctl import Kvctl, endpoints, exchange
from tests.sim.world.threads import Future, Program, sleep

BALANCER = "balancer:7400"
LOST = Failure(Fault.LOST, "connection reset")
FOLLOW_S = 5.0


class Switchover(Part):
    """It is drawn only with `mirror`, whose standby it uses."""

    _is_cancelling = False
    _least = _most = 0
    """The bounds of the client's counter."""

    def run(self) -> None:
        # Before the mirror has begun, the other cluster is writable, and the client would rightly move there.
        if not self.site.wait_for(
            lambda: self.site.standby and any(each.machine.is_standby for each in self.site.standby.leaders())
        ):
            return
        self._standby, self.site.around_switchover = self.site.standby, self._completing
        self._connect()
        self._client.spawn(self._keep_counting)
        self.site.program.spawn(self._reopen)
        while self.site.goes_on(self.rng.uniform(0, 4)):
            self._interrupt()
            self.site.wait_for(lambda: not self.is_active())
            self.site.goes_on(self.rng.uniform(2, 15))

    def is_active(self) -> bool:
        return any(each.machine.barrier.target and not each.machine.seal for each in self.site.replicas())

    # ---- the operator ----------------------------------------------------------------------------

    def _kvctl(self, *options: str) -> Kvctl:
        return self.site.kvctl("cluster", "switchover", *options, "--to", endpoints(self._standby.cluster))

    def _interrupt(self) -> None:
        """Runs a switchover whose commit never arrives."""
        self._is_cancelling, command = False, self._kvctl()
        link = command.link
        command.link = lambda send: LOST if b'"commit"' in send.request.body else link(send)
        self.site.wait_for(lambda: self.is_active() or command.ended.is_set())
        self.site.goes_on(self.rng.choice((0.0, 1.0, 4.0)))
        command.kill()
        self._is_cancelling = True

    def _reopen(self) -> None:
        """It outlives `run`, because a shard may need the repair before it can reopen."""
        self._cancel: Kvctl | None = None
        while True:
            sleep(0.5)
            if any(each.machine.barrier.target and not each.machine.seal for each in self.site.leaders()):
                self.harm.blow("a switchover has closed the cluster")
                if self._is_cancelling and (self._cancel is None or self._cancel.is_killed):
                    self.cluster.count("cancelled switchovers")
                    self._cancel = self._kvctl("--cancel")

    @contextmanager
    def _completing(self) -> Iterator[None]:
        self._is_cancelling = False
        # A client that began while the source was down is at the standby, and moves only after a refusal.
        if not self._count():
            sleep(FOLLOW_S)
        self._ask("POST", "/v1/leases", {"id": "follower", "ttl": "600s"})
        self._ask("POST", "/v1/queues/follower/items", "job")
        token = self._ask("POST", "/v1/queues/follower/take?ttl=600s").get("token")
        doubtful = self._begin(op.incr("doubtful").as_call(), 20.0)
        yield
        if is_switched := bool(self._standby.ask("PUT", "/v1/kv/switched", b"new")):
            self.cluster.count("completed switchovers")
            for name in sorted(self.cluster.processes):
                if any(
                    self.site.ask("GET", each, via=name) for each in ("/readyz", "/v1/kv?prefix=switched")
                ):
                    self.harm.fail(f"{name} of the old site is ready, or answers linearizable reads")
        self._ask("PUT", "/v1/leases/follower/keepalive")
        self._ask("POST", f"/v1/queues/follower/{token}/ack")
        if not self._count():
            self.harm.fail("the client does not reach the writable site")
        if is_switched:
            doubtful.ended.wait()
            if (found := self._standby.ask("GET", "/v1/kv/doubtful")) and found.body != b"1":
                self.harm.fail("a write was applied at both sites")

    # ---- the client ------------------------------------------------------------------------------

    def _connect(self) -> None:
        both = f"{endpoints(self.cluster)},{endpoints(self._standby.cluster)}"
        given, is_routing = self.rng.choice((BALANCER, both)), self.rng.random() < 0.7
        self._driver = Driver(
            (given,), FOLLOW_S, is_routing=is_routing, is_patient=True, follows_endpoints=True
        )
        self._driver.core.sessions = Sessions(lambda: self.rng.randbytes(16).hex())
        self._client = Program(self.world)
        self._client.link = self._link
        self.site.cleanup.callback(self._client.kill)

    def _link(self, send: Send) -> Reply | Failure:
        """The balancer has the standby as its backup. The source's answers about `doubtful` get lost."""
        backups = endpoints(self._standby.cluster).split(",")
        if send.address == BALANCER:
            ready = [
                self.cluster.config.node(name).client
                for name, process in sorted(self.cluster.processes.items())
                if all(check.is_ok for check in process.node.health.readiness())
            ]
            send = send._replace(address=self.rng.choice(ready or backups))
        outcome = exchange(self.site.clusters, send)
        return LOST if "doubtful" in send.request.target and send.address not in backups else outcome

    def _begin(self, call: Any, timeout_s: float = FOLLOW_S) -> Future:
        def run() -> None:
            try:
                outcome.settle(self._driver.call(call, timeout_s))
            except KvError as error:
                outcome.settle(error)

        outcome = Future()
        self._client.spawn(run)
        return outcome

    def _ask(self, method: str, target: str, body: object = None) -> Any:
        try:
            return self._begin(api_calls.fetch(method, target, body)).result()
        except KvError as error:
            self.harm.fail(f"the client does not reach the writable site: {method} {target}: {error}")
            return {}

    def _keep_counting(self) -> None:
        while self.site.goes_on(self.rng.uniform(0, 2)):
            self._count()

    def _count(self) -> bool:
        self._most += 1
        with suppress(OutcomeUnknown):
            try:
                count = self._begin(op.incr("followed").as_call()).result().value
            except NotApplied:
                self._most -= 1
                return False
            if not self._least < count <= self._most:
                self.harm.fail(f"the client counts {count}, expected {self._least + 1} to {self._most}")
            self._least = count
            return True
        return False
