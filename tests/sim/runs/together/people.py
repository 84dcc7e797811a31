"""A few clients of each port, and an operator who trusts `can-stop` and `doctor`."""

import re
from functools import partial

from chaos.history import History
from kvstore.server.process import HAND_OVER_S
from tests.sim.clients.caller import Caller
from tests.sim.clients.etcd_clients import PREFIX, EtcdClient
from tests.sim.clients.key_clients import Client
from tests.sim.clients.payment_clients import PaymentClient
from tests.sim.clients.purse_clients import purse_clients
from tests.sim.clients.queue_clients import QueueClient
from tests.sim.clients.redis_clients import RegisterClient
from tests.sim.clients.scan_clients import bank_clients
from tests.sim.clients.seat_clients import seat_clients
from tests.sim.clients.stale_clients import StaleClient
from tests.sim.runs.together.part import Part
from tests.sim.runs.together.work import verify
from tests.sim.world.disk_images import Image


class Clients(Part):
    begins = (0.0,)

    def gather(self, history: History) -> list[Caller]:
        raise NotImplementedError

    def run(self) -> None:
        self.is_busy = True


class Http(Clients):
    share = 1.0

    def gather(self, history: History) -> list[Caller]:
        clients = [
            Client(self.cluster, each, history, self.rng, ["k0", "k1", "count-a"]) for each in range(4)
        ]
        return [*clients, *(StaleClient(self.cluster, each, history, self.rng) for each in (4, 5))]


class Etcd(Clients):
    def gather(self, history: History) -> list[Caller]:
        keys = [f"{PREFIX}k0", f"{PREFIX}count"]
        return [EtcdClient(self.cluster, each, history, self.rng, keys) for each in (10, 11)]


class Redis(Clients):
    def gather(self, history: History) -> list[Caller]:
        return [RegisterClient(self.cluster, each, history, self.rng) for each in (20, 21)]


class Queues(Clients):
    def gather(self, history: History) -> list[Caller]:
        workers = [QueueClient(self.cluster, each, self.rng, ["jobs"]) for each in (130, 131)]
        workers[0].crowd = workers
        return [*workers, PaymentClient(self.cluster, 134, self.rng)]


class Scans(Clients):
    def gather(self, history: History) -> list[Caller]:
        return bank_clients(self.cluster, 140, self.rng)


class Transactions(Clients):
    def gather(self, history: History) -> list[Caller]:
        return purse_clients(self.cluster, 160, history, self.rng) + seat_clients(self.cluster, 170, self.rng)


class Stop(Part):
    """Stops any node that `can-stop` allows, also while another is stopped. Half of them start again from
    a copy of their files, for which no peer vouches."""

    begins = (0.1, 0.25, 0.4)
    _stopped_count = 0

    def run(self) -> None:
        while self.site.goes_on(self.rng.uniform(0, 5)):
            name = self.site.some_node()
            process = self.cluster.processes.get(name)
            if self.site.json("GET", f"/v1/nodes/{name}/can-stop").get("can_stop") and process:
                self.world.note(f"{name} can stop")
                process.node.health.is_leaving = True
                process.runtime.call_soon(process.node.transfers.hand_over)
                if self.site.goes_on(HAND_OVER_S) and process.runtime.is_alive:
                    self.cluster.kill(name, power_loss=False)
                    self.site.program.spawn(partial(self._start_later, name))
                process.node.health.is_leaving = process.node.host.succession.is_stopping = False

    def _start_later(self, name: str) -> None:
        """An early start would hide an outage."""
        self._stopped_count += 1
        self.site.goes_on(self.rng.choice((0.5, 5.0, 8.0)))
        self.site.wait_for(lambda: not self.harm.failing)
        self._stopped_count -= 1
        if self.rng.random() < 0.5:
            Image(self.cluster, name).put_back(as_new_files=True)
        self.cluster.start(name)

    def is_active(self) -> bool:
        return self._stopped_count > 0


ADVICE = {
    r"kvctl shard rebuild (\d+|meta) (n\d+)": ("POST", r"/v1/shards/\1/rebuild", r'{"node": "\2"}'),
    r"kvctl cluster reclaim": ("POST", "/v1/cluster/reclaim", ""),
    r"kvctl cluster upgrade": ("POST", "/v1/cluster/upgrade", ""),
    r"kvctl cluster zones-first": ("PATCH", "/v1/cluster", '{"zones_first": true}'),
    r"kvctl cluster set --replication (\d)": ("PATCH", "/v1/cluster", r'{"replication": \1}'),
}
"""The request for each command but `cluster verify` that `doctor` may advise."""


class Advice(Part):
    def run(self) -> None:
        self.follow()
        while self.site.goes_on(self.rng.uniform(1, 4)):
            self.follow()

    def follow(self) -> str:
        """Runs the commands in the advice, and returns its text."""
        findings = self.site.json("GET", "/v1/overview").get("findings", ())
        self.is_busy = True
        for finding in findings:
            if finding["next"].endswith("kvctl cluster verify"):
                self.cluster.count("advice_followed")
                verify(self.site, self.harm)
            for command, (method, target, body) in ADVICE.items():
                if advised := re.search(command, finding["next"]):
                    self.world.note(f"doctor advises {advised[0]}: {finding['found']}")
                    self.cluster.count("advice_followed")
                    self.site.ask(method, advised.expand(target), advised.expand(body).encode())
        self.is_busy = False
        return "\n".join(each["next"] for each in findings)

    def is_active(self) -> bool:
        return self._has_changed(self.cluster.counts.get("advice_followed", 0)) or self.is_busy
