"""The real client's `transact` and `get_all`, on a few coins that move between purses on several shards.

An empty purse is deleted, so keys come and go. Beside that, one client puts two keys one after the other.
All that a function has seen goes into the history (`chaos/function_runs.py`), even if its run is void.
"""

from collections.abc import Sequence
from contextlib import suppress
from random import Random
from typing import Any

from chaos.function_runs import FunctionRun, outcome_of
from chaos.history import History, Operation, Outcome
from kvstore.client import op
from kvstore.client.blocking.txn import Transaction
from kvstore.errors import Conflict, KvError, Unsupported
from tests.sim.clients.caller import Caller
from tests.sim.clients.real_clients import RealClient, Step
from tests.sim.clients.txn_clients import Accounts
from tests.sim.world import threads
from tests.sim.world.cluster import SimCluster

COINS = 2
ORDERED = ["ordered4", "ordered0"]
"""In different shards, if there are several."""
CLIENT_COUNT = 4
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


class PurseClient(RealClient):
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

    def draw_steps(self) -> Sequence[Step]:
        return self.rng.choice(
            (
                (PurseClient._move, PurseClient._move, PurseClient._move, PurseClient._audit),
                (PurseClient._move, PurseClient._move, PurseClient._audit, PurseClient._count),
                (PurseClient._move, PurseClient._count, PurseClient._count, PurseClient._audit),
                (PurseClient._put_in_order, PurseClient._read_order, PurseClient._read_order),
            )
        )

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
        """Read all purses, at once, by a scan or one by one."""
        run, is_minted = FunctionRun(self), names[0] in self.minted
        with run.reading(names):
            try:
                if (draw := self.rng.random()) < 0.3:
                    run.note(names, txn.get_all(*names))
                elif draw < 0.55:
                    self._scan(txn, run, names)
                for name in self.rng.sample(names, len(names)):
                    if name not in run.seen:
                        run.note([name], [txn.get(name)])
            except Conflict:
                self.cluster.states["function's run void"] += 1
                raise
        self._check_coins("a function sees", run, is_minted)
        return run

    def _scan(self, txn: Transaction, run: FunctionRun, names: list[str]) -> None:
        """A scan also says that the purses between its rows are absent."""
        limit, reverse = self.rng.choice((None, None, 1)), self.rng.random() < 0.5
        with suppress(Unsupported):  # below feature level 10
            rows = txn.scan(prefix=names[0][:-1], limit=limit, reverse=reverse)
            passed, found = sorted(names, reverse=reverse), {row.key.decode(): row for row in rows}
            if len(rows) == limit:
                passed = passed[: passed.index(rows[-1].key.decode()) + 1]
            run.note(passed, [found.get(name) for name in passed])
            self.cluster.states["range read"] += 1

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
