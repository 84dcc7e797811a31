"""The real client's `transact` and `get_all`, on a few coins that move between purses on several shards.

An empty purse is deleted, so keys come and go. Beside that, one client puts two keys one after the other.
All that a function has seen goes into the history (`chaos/function_runs.py`), even if its run is void.

The clients act together and then rest, so that few requests give much contention.
"""

from collections.abc import Callable, Sequence
from contextlib import suppress
from random import Random
from typing import Any

from chaos.function_runs import FunctionRun, outcome_of
from chaos.history import History, Operation, Outcome
from kvstore.client import op
from kvstore.client.blocking.txn import Transaction
from kvstore.errors import Conflict, InvalidArgument, KvError, Unsupported
from tests.sim.clients.caller import Caller
from tests.sim.clients.txn_clients import Accounts
from tests.sim.world import threads
from tests.sim.world.cluster import SimCluster
from tests.sim.world.txn_driver import TxnDriver

COINS = 2
ORDERED = ["ordered4", "ordered0"]
"""In different shards, if there are several."""
CLIENT_COUNT = 4
STEPS = 2
"""The calls of each client between two rests."""
REST_S = (0.5, 2.0)
STALL_S = 1.3
"""Longer than a turn lasts."""


def purse_clients(cluster: SimCluster, first_number: int, history: History, rng: Random) -> list[Caller]:
    purses = Accounts(rng.choice((2, 4, 4)), rng.choice(("purse", "purse", "purse", "{purse}")))
    minted: set[str] = set()
    clients = [
        PurseClient(cluster, first_number + each, history, Random(rng.random()), purses, minted)
        for each in range(CLIENT_COUNT)
    ]
    clients[0].crowd = clients
    return [*clients]


class _ChangeOfMindError(Exception):
    """A function gives up after its reads."""


class PurseClient(Caller):
    def __init__(
        self,
        cluster: SimCluster,
        number: int,
        history: History,
        rng: Random,
        purses: Accounts,
        minted: set[str],
    ) -> None:
        super().__init__(cluster, number, rng)
        self.history, self.purses = history, purses
        self.minted = minted
        """The first purse of each set that is known to have its coins."""
        self.crowd: Sequence[PurseClient] = ()
        """The clients that this one sets to work."""
        names = cluster.config.node_ids()
        # Every second client ignores the routes, and so asks nodes that do not keep its turns.
        self.driver = TxnDriver(cluster, rng, via=rng.sample(names, len(names)) if number % 2 else ())
        self.driver.lost_share = 0.15
        self._is_working = False
        self._write_count = 0
        self._wrong: list[str] = []

    def start(self) -> None:
        if self.crowd:
            super().start()

    def ask_next(self) -> None:
        cluster = self.cluster
        if self.world.now >= max(cluster.singly_until, cluster.patient_until):
            steps = self.rng.choice(
                (
                    (PurseClient._move, PurseClient._move, PurseClient._move, PurseClient._audit),
                    (PurseClient._move, PurseClient._move, PurseClient._audit, PurseClient._count),
                    (PurseClient._move, PurseClient._count, PurseClient._count, PurseClient._audit),
                    (PurseClient._put_in_order, PurseClient._read_order, PurseClient._read_order),
                )
            )
            for client, step in zip(self.rng.sample(self.crowd, len(steps)), steps, strict=True):
                client.work(step)
        self.world.after(self.rng.uniform(*REST_S), self._next)

    def work(self, step: Callable[[PurseClient], None]) -> None:
        def run() -> None:
            for _ in range(STEPS):
                threads.sleep(self.rng.uniform(0, 0.02))
                if self.is_stopped or self.may_only_read():
                    break
                try:
                    step(self)
                except (InvalidArgument, Unsupported) as error:
                    self._wrong.append(f"a valid call is refused: {error!r}")
                except KvError:
                    break
            self._is_working = False

        if not self._is_working:
            self._is_working = True
            self.driver.program.spawn(run)

    def end_threads(self) -> None:
        self.driver.program.kill()

    def check(self) -> list[str]:
        return self._wrong

    # ---- operations ------------------------------------------------------------------------------

    def _move(self) -> None:
        names = self.purses.names

        def move(txn: Transaction) -> None:
            run = self._look(txn, names)
            if (draw := self.rng.random()) < 0.05:
                raise _ChangeOfMindError
            if draw < 0.1:
                threads.sleep(STALL_S)
            coins = {name: _coins(run, name) for name in names}
            if full := [name for name in names if coins[name]]:
                source = self.rng.choice(full)
                target = self.rng.choice([name for name in names if name != source])
                count = self.rng.randint(1, coins[source])
                changed = {source: coins[source] - count, target: coins[target] + count}
            else:
                changed = {names[0]: COINS}
            values = {name: f"{count} {self._mark()}" if count else None for name, count in changed.items()}
            with run.committing(txn, values):
                txn.commit()
            self.minted.add(names[0])

        with suppress(_ChangeOfMindError):
            self.driver.transact(move)

    def _audit(self) -> None:
        names = self.purses.names
        self.driver.transact(lambda txn: self._look(txn, names))

    def _look(self, txn: Transaction, names: list[str]) -> FunctionRun:
        """Read all purses, at once or one by one."""
        run, is_minted = FunctionRun(self), names[0] in self.minted
        with run.reading(names):
            try:
                if self.rng.random() < 0.4:
                    run.note(names, txn.get_all(*names))
                for name in self.rng.sample(names, len(names)):
                    run.note([name], [txn.get(name)])
            except Conflict:
                self.cluster.states["function's run void"] += 1
                raise
        self._check_coins("a function sees", run, is_minted)
        return run

    def _count(self) -> None:
        names = self.purses.names
        is_minted = names[0] in self.minted
        self._check_coins("get_all shows", self._get_all(names), is_minted)

    def _check_coins(self, what: str, run: FunctionRun, is_minted: bool) -> None:
        total = sum(_coins(run, name) for name in run.seen)
        if total != COINS and (total or is_minted):
            self._wrong.append(f"{what} a state that never was: {total} of {COINS} coins")

    def _put_in_order(self) -> None:
        for key in self.rng.sample(ORDERED, 2):
            value = self._mark()
            operation = self.begin("put", key, {"value": value})
            try:
                put = self.driver.call(op.put(key, value).as_call(), None)
            except KvError as error:
                self.complete(operation, outcome_of(error))
                raise
            self.complete(
                operation, "ok", {"revision": put.revision, "version": put.version, "created": put.created}
            )

    def _read_order(self) -> None:
        self._get_all(ORDERED)

    def _get_all(self, keys: list[str]) -> FunctionRun:
        run = FunctionRun(self)
        with run.reading(keys):
            run.note(keys, self.driver.get_all(*keys))
        return run

    def _mark(self) -> str:
        """Makes a value unique, so that the history shows which write it is from."""
        self._write_count += 1
        return f"{self.number}-{self._write_count}"

    # ---- the history -----------------------------------------------------------------------------

    def begin(self, kind: str, key: str, argument: Any) -> Operation:
        return self.history.invoke(self.number, kind, key, argument, self.world.now)

    def complete(self, operation: Operation, outcome: Outcome, result: Any = None, error: str = "") -> None:
        self.history.complete(operation, outcome, self.world.now, result, error)
        self.world.stir(b"%d %a %a" % (self.number, outcome, result))
        if outcome == "unknown":
            self.purses.doubt(operation.touched()[0])


def _coins(run: FunctionRun, name: str) -> int:
    item = run.seen[name]
    return 0 if item is None else int(item.text.split()[0])
