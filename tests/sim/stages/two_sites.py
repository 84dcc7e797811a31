"""A source, its standby and their mirror, for `Switchover` to run against."""

from random import Random

import msgspec

from kvstore.backup.switchover import Switchover
from kvstore.errors import KvError
from kvstore.types import META_SHARD
from tests.sim.stages.bank import JSON, incr, put
from tests.sim.stages.standby import Mirror, Standby, content_of

ACCOUNTS = [f"account/{number}" for number in range(6)]
TICK_S = 0.02


class Interrupted(Exception):
    """kvctl was killed, or its request failed."""


class TwoSites:
    """It is also the switchover's clock. While `is_loaded`, both sites get transfers with receipts."""

    def __init__(self, seed=2, nodes=1, with_ports=()):
        self.rng = Random(seed)
        self.source = Standby(seed=seed, nodes=nodes, shards=2, has_ports="source" in with_ports)
        self.standby = Standby(
            seed=seed + 1000, nodes=nodes, shards=self.rng.choice((1, 4)), has_ports="standby" in with_ports
        )
        self.mirror = Mirror(self.source, self.standby, self.rng)
        self._newest = {self.source: {}, self.standby: {}}
        self.is_loaded = False
        self.transfers = []
        self.requests = []
        self.warnings = []
        self.on_request = lambda site, node, step: None
        """Called while each request of the switchover is under way."""
        self.mirror.restart()
        self.sleep(1.0)

    def monotonic(self):
        return self.source.world.now

    def sleep(self, seconds):
        for _ in range(round(seconds / TICK_S)):
            if self.is_loaded and self.rng.random() < 0.3:
                self.transfer(self.source if self.rng.random() < 0.8 else self.standby)
            self.source.run(TICK_S)
            self.standby.run(TICK_S)
            self.mirror.poll()
            assert not (self.is_writable(self.source) and self.is_writable(self.standby)), (
                "two writable sites"
            )

    def is_writable(self, site):
        """Whether the newest state of some data shard takes writes. A follower's may be out of date."""
        newest = self._newest[site]
        for process in site.cluster.processes.values():
            for replica in process.replicas():
                machine = replica.machine
                is_used = site is self.source or machine.standby.id
                state = machine.applied, is_used and machine.seal is None and not machine.is_read_only
                if replica.shard != META_SHARD and state[0] > newest.get(replica.shard, (0,))[0]:
                    newest[replica.shard] = state
        return any(is_open for _, is_open in newest.values())

    def transfer(self, site):
        receipt, (giver, taker) = f"receipt/{len(self.transfers)}", self.rng.sample(ACCOUNTS, 2)
        then = [incr(giver, -1), incr(taker, 1), put(receipt, f"{giver} {taker}")]
        self.transfers.append(
            (receipt, self.send(site, self.node_of(site), "POST", "/v1/txn", {"then": then}))
        )

    def node_of(self, site):
        return self.rng.choice(sorted(site.cluster.processes))

    @staticmethod
    def send(site, node, method, target, body):
        return site.send(node, method, target, b"" if body is None else msgspec.json.encode(body), JSON)

    def switchover(self, say=lambda text: None):
        return Switchover(self._site(self.source), self._site(self.standby), self, say, self.warnings.append)

    def _site(self, site):
        def ask(method, target, body, timeout_s=None):
            node = self.node_of(site)
            pending = self.send(site, node, method, target, body)
            self.requests.append((site, method, target, body))
            self.on_request(site, node, body["step"] if body else target.rpartition("/")[2])
            self._wait_for(pending)
            if pending.response is None or pending.status in (503, 504):
                raise Interrupted
            if pending.status != 200:
                raise KvError(content_of(pending.response)["detail"])
            return content_of(pending.response)

        return ask

    def _wait_for(self, *requests):
        """A node that is killed never answers."""
        until = self.monotonic() + 6.0
        while self.monotonic() < until and not all(each.is_done for each in requests):
            self.sleep(TICK_S)

    def replay_steps(self):
        """Delivers late copies of all steps so far."""
        for site, method, target, body in self.rng.sample(self.requests, len(self.requests)):
            if body:
                self.send(site, self.node_of(site), method, target, body)
        self.sleep(0.5)

    def check_transfers(self, site):
        """`site` must have each acknowledged transfer, no refused one, and each whole or not at all."""
        self.is_loaded = False
        self._wait_for(*(pending for _, pending in self.transfers))
        self.sleep(3.0)
        found = site.listed()
        statuses = {receipt: pending.status for receipt, pending in self.transfers if pending.response}
        assert 200 in statuses.values()
        for receipt, status in statuses.items():
            assert status != 200 or receipt in found, f"an acknowledged write is lost: {receipt}"
            assert status != 409 or receipt not in found, f"a refused write was applied: {receipt}"
        moves = [value.split() for key, value in found.items() if key.startswith("receipt/")]
        for account in ACCOUNTS:
            assert int(found.get(account, 0)) == sum((b == account) - (a == account) for a, b in moves)
