"""Real clients that transfer between two accounts on different shards, in a scripted cluster."""

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from random import Random
from typing import Any

from kvstore.client.blocking.txn import Transaction
from kvstore.types import NodeId
from tests.sim.stages.bank import OPENING
from tests.sim.stages.script import N1, Script
from tests.sim.world.kvctl import virtual_transactions
from tests.sim.world.threads import Future
from tests.sim.world.txn_driver import TxnDriver

TIMEOUT_S = 10.0


class Rivals:
    """The accounts are in shards 1 and 2, and the leader of the key `b""` keeps their turns."""

    def __init__(self, script: Script) -> None:
        self.script = script
        self.accounts = [script.cluster.key_in(shard, "account") for shard in (1, 2)]
        for account in self.accounts:
            assert script.put(N1, account, str(OPENING)).status == 201
        self.run_count = self.commit_count = 0
        self.longest_s = 0.0
        """The time of the slowest transfer."""
        self.drivers: list[TxnDriver] = []
        self._working: list[Future] = []

    @property
    def keepers_shard(self) -> int:
        return self.script.cluster.shard_of("")

    def client(self, *via: NodeId) -> TxnDriver:
        rng = Random(f"{self.script.world.seed}/{len(self.drivers)}")
        self.drivers.append(TxnDriver(self.script.cluster, rng, via=via, timeout_s=TIMEOUT_S))
        return self.drivers[-1]

    def call(self, driver: TxnDriver, work: Callable[[], Any]) -> Any:
        return self.result(driver.start(work))

    def result(self, future: Future) -> Any:
        self.script.run_until(future.ended.is_set, 60.0, "the client's work ends")
        return future.outcome()

    def begin(self, drivers: Sequence[TxnDriver], count: int) -> None:
        """Each client makes `count` transfers."""
        self._working += [each.start(partial(self._keep_transferring, each, count)) for each in drivers]

    def run_to(self, commit_count: int) -> None:
        self.script.run_until(lambda: self.commit_count >= commit_count, 10.0, "transfers commit")

    def finish(self) -> None:
        """Wait for all transfers. None may fail, and each must be applied once."""
        for future in self._working:
            self.result(future)
        reader = self.client()
        balances = [int(each.value) for each in self.call(reader, lambda: reader.get_all(*self.accounts))]
        assert balances == [OPENING - self.commit_count, OPENING + self.commit_count]
        self.script.check()

    def _keep_transferring(self, driver: TxnDriver, count: int) -> None:
        for _ in range(count):
            began_at = self.script.world.now
            driver.transact(self._transfer)
            self.commit_count += 1
            self.longest_s = max(self.longest_s, self.script.world.now - began_at)

    def _transfer(self, txn: Transaction) -> None:
        self.run_count += 1
        balances = [int(each.value) for each in txn.get_all(*self.accounts)]
        assert sum(balances) == 2 * OPENING, "a function sees half a transfer"
        for account, balance, by in zip(self.accounts, balances, (-1, 1), strict=True):
            txn.put(account, str(balance + by))


@contextmanager
def rivals_in(script: Script) -> Iterator[Rivals]:
    """`script` is started, and has at least four shards."""
    rivals = Rivals(script)
    with virtual_transactions(script.world):
        try:
            yield rivals
        finally:
            for driver in rivals.drivers:
                driver.program.kill()


def started(**how: Any) -> Script:
    script = Script(shards=4, **how)
    script.start()
    script.run(1.0)
    return script
