"""Backups during transfers: at the revisions of a backup, each transfer must be complete or absent."""

from random import Random
from typing import Any

import msgspec

from chaos.history import Outcome
from kvstore.base.http.messages import Response
from kvstore.service.backup import full as backup
from tests.sim.checks.pace import DRIFT_MAX
from tests.sim.clients.caller import Ask, Attempt, Caller, parse
from tests.sim.clients.txn_clients import Accounts
from tests.sim.world.cluster import SimCluster

REST_S = 1.5
SHORT_PIN_MS = 2_000
LONG_REST_S = 12.0
"""A pin blocks splits. So runs with splits have short pins, and long pauses between backups."""


class BackupClient(Caller):
    def __init__(self, cluster: SimCluster, number: int, rng: Random, accounts: Accounts) -> None:
        super().__init__(cluster, number, rng)
        self.is_identified = False
        self.accounts = accounts
        self.findings: list[str] = []
        self.rest_s = REST_S
        self._begun_at = 0.0

    def ask_next(self) -> None:
        self._begun_at = self.world.now

        def done(outcome: Outcome, response: Response | None) -> None:
            if response is None or response.status != 200:
                # Too many transactions were open, or a rolling upgrade is under way.
                self.finished()
                return
            shards = parse(response.body)["shards"]
            if sum(0.5 ** self.cluster.shard_map.bits_of(shard["id"]) for shard in shards) != 1:
                self.findings.append(f"a backup does not have each hash token once: {shards}")
            self._read(shards, {})

        Attempt(self, Ask("POST", "/v1/backup", {}), done).send()

    def finished(self) -> None:
        """Pause between backups, because each one delays the transactions of the other clients."""
        self.world.after(self.rng.uniform(0, self.rest_s), super().finished)

    def _read(self, shards: list[dict[str, int]], found: dict[str, int]) -> None:
        """Read the shards one after the other, as `kvctl backup create` does."""
        if not shards:
            self._check(found)
            return
        shard, *others = shards

        def done(outcome: Outcome, response: Response | None) -> None:
            if response is None or response.status != 200:
                if response is not None and response.status == 410 and self._is_pinned():
                    self.findings.append(f"the history of a backup was compacted: {shard}")
                self.finished()
                return
            items: list[Any] = msgspec.msgpack.decode(response.body)["items"]
            balances = {key.decode(): int(value) for key, value, *_ in items if key.startswith(b"account")}
            self._read(others, found | balances)

        target = f"/v1/backup/{shard['id']}?revision={shard['revision']}"
        Attempt(self, Ask("GET", target, {"Accept": "application/msgpack"}), done).send()

    def _is_pinned(self) -> bool:
        """Whether the pins of the current backup are still in force by the fastest shard clock."""
        jumped_s = sum(seconds for _at, seconds in self.cluster.clock_jumps)
        return (self.world.now - self._begun_at) * (1 + DRIFT_MAX) + jumped_s < backup.PIN_MS / 1000

    def _check(self, found: dict[str, int]) -> None:
        self.cluster.states["backup"] += 1
        for names in self.accounts.all_sets():
            total = sum(found.get(name, 0) for name in names)
            if total != 0:
                self.findings.append(f"a backup has half a transfer: {names} sum up to {total}")
        self.finished()

    def check(self) -> list[str]:
        return self.findings
