"""Backups during transfers: at the revisions of a backup, each transfer must be complete or absent."""

from __future__ import annotations

from random import Random
from typing import Any

import msgspec

from chaos.history import Outcome
from kvstore.http.messages import Response
from tests.sim.caller import Ask, Attempt, Caller, parse
from tests.sim.cluster import SimCluster
from tests.sim.txn_clients import Accounts

REST_S = 1.5


class BackupClient(Caller):
    def __init__(self, cluster: SimCluster, number: int, rng: Random, accounts: Accounts) -> None:
        super().__init__(cluster, number, rng)
        self.is_identified = False
        self.accounts = accounts
        self.findings: list[str] = []

    def ask_next(self) -> None:
        def done(outcome: Outcome, response: Response | None) -> None:
            if response is None or response.status != 200:
                # Too many transactions were open, or a rolling upgrade is under way.
                self.finished()
                return
            self._read(parse(response.body)["shards"], {})

        Attempt(self, Ask("POST", "/v1/backup", {}), done).send()

    def finished(self) -> None:
        """Pause between backups, because each one delays the transactions of the other clients."""
        self.world.after(self.rng.uniform(0, REST_S), super().finished)

    def _read(self, shards: list[dict[str, int]], found: dict[str, int]) -> None:
        """Read the shards one after the other, as `kvctl backup create` does."""
        if not shards:
            self._check(found)
            return
        shard, *others = shards

        def done(outcome: Outcome, response: Response | None) -> None:
            if response is None or response.status != 200:
                if response is not None and response.status == 410:
                    # A backup pins its history for longer than any run lasts.
                    self.findings.append(f"the history of a backup was compacted: {shard}")
                self.finished()
                return
            items: list[Any] = msgspec.msgpack.decode(response.body)["items"]
            balances = {key.decode(): int(value) for key, value, *_ in items if key.startswith(b"account")}
            self._read(others, found | balances)

        target = f"/v1/backup/{shard['id']}?revision={shard['revision']}"
        Attempt(self, Ask("GET", target, {"Accept": "application/msgpack"}), done).send()

    def _check(self, found: dict[str, int]) -> None:
        self.cluster.states["backup"] += 1
        for names in self.accounts.all_sets():
            total = sum(found.get(name, 0) for name in names)
            if total != 0:
                self.findings.append(f"a backup has half a transfer: {names} sum up to {total}")
        self.finished()

    def check(self) -> list[str]:
        return self.findings
