"""The real client behind one address. Its packets to the nodes' own addresses vanish."""

from contextlib import suppress

from kvstore.client import op
from kvstore.client.blocking.driver import Driver
from kvstore.client.transport import reachability
from kvstore.client.transport.exchange import Failure, Fault, Reply, Send
from kvstore.client.transport.session import Sessions
from kvstore.errors import KvError
from tests.sim.runs.together.part import Part
from tests.sim.world.kvctl import exchange
from tests.sim.world.threads import Program, sleep

ADDRESS = "tunnel:7400"


class Tunnel(Part):
    begins = (0.0, 0.1, 0.25)
    _has_failed = False
    """Whether the tunnel has failed during the present call."""

    def run(self) -> None:
        client = Program(self.world)
        client.link = self._link
        self.site.cleanup.callback(client.kill)
        client.spawn(self._keep_counting)
        self.is_busy = True

    def _keep_counting(self) -> None:
        driver = Driver((ADDRESS,), 5.0, is_routing=True, is_patient=True, follows_endpoints=True)
        driver.core.sessions = Sessions(lambda: self.rng.randbytes(16).hex())
        least = most = 0
        while self.site.goes_on(self.rng.uniform(0, 1)):
            most, self._has_failed = most + 1, False
            with suppress(KvError):
                count = driver.call(op.incr("tunnelled").as_call(), None).value
                if not least < count <= most:
                    self.harm.fail(f"the client counts {count}, expected {least + 1} to {most}")
                least = count

    def _link(self, send: Send) -> Reply | Failure:
        if send.address != ADDRESS:
            if send.request is not reachability.WHICH and not self._has_failed:
                self.harm.fail("a call waits for an address that has never answered")
            sleep(send.timeout_s)
            return Failure(Fault.NOT_SENT, "no connection in time")
        node = self.cluster.config.node(self.cluster.behind_balancer(self.rng))
        outcome = exchange([self.cluster], send._replace(address=node.client))
        self._has_failed |= isinstance(outcome, Failure) or outcome.status >= 500
        return outcome
