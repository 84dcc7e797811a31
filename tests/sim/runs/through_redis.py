"""A seed's faults and splits, aimed at the shard of Redis' database 0, with clients of the Redis port. The
verdict is that of any other seed (`scenario.py`), and of the checks of queues, deadlines and subscriptions.

    python -m tests.sim --redis --seeds 1-20

Lua scripts run in the real sandbox but in virtual time, and their interpreter sometimes hangs or dies.
"""

from random import Random
from typing import Any

from chaos.history import History
from chaos.redis_requests import STORED_PREFIX
from tests.sim.clients.caller import Caller
from tests.sim.clients.crowd import Stage, probers
from tests.sim.clients.redis_channels import Publisher, Subscriber
from tests.sim.clients.redis_clients import (
    DeadlineClient,
    LeavingClient,
    MoveClient,
    PopClient,
    RedisCaller,
    RegisterClient,
    ScriptClient,
)
from tests.sim.clients.redis_groups import GroupClient
from tests.sim.clients.redis_pools import PoolClient
from tests.sim.runs.scenario import Scenario


class ThroughRedis(Scenario):
    def __init__(self, seed: int, **how: Any) -> None:
        super().__init__(seed, **how)
        self.faults.favourite = STORED_PREFIX
        self._lua_rng = Random(f"{seed}/lua")
        self._lua_fault_share = self._lua_rng.choice((0.0, 0.003, 0.01))
        self.cluster.lua_delay_s = self._lua_delay_s

    def _lua_delay_s(self) -> float | None:
        """Mostly none or little. During the faults a script is sometimes slow, loops or loses its process."""
        rng = self._lua_rng
        if not self.faults.is_healing and rng.random() < self._lua_fault_share:
            return rng.choice((None, 0.1, 0.4, 100.0))
        return rng.choice((0.0, rng.uniform(0, 0.003)))

    def _make_clients(self, stage: Stage) -> list[Caller]:
        rng, callers = stage.rng_of("redis"), list[Caller]()
        other = rng.randrange(1, 16)

        def add(kind: type[RedisCaller], history: History, *databases: int) -> list[Any]:
            for database in databases:
                number = len(callers)
                callers.append(kind(self.cluster, number, history, stage.rng_of(f"redis/{number}"), database))
            return callers[-len(databases) :]

        def has(kind: str, omitted_share: float) -> bool:
            return not stage.omits(rng, omitted_share) and self.aim.has_clients(kind)

        registers = []
        if self.aim.has_clients("registers"):
            registers = add(RegisterClient, self.history, 0, 0, 0, 0, 0, 0, other, other)
        for client in registers:
            client.is_reader = True
        # A reader that stays with a node after it has lost the leadership exposes stale reads.
        for reader in registers[:2]:
            reader.read_share, reader.loyalty, reader.wants_leader_of = 0.9, 0.95, STORED_PREFIX
        self._final_readers = registers
        for name, kind in (("moves", MoveClient), ("pops", PopClient), ("deadlines", DeadlineClient)):
            if has(name, 0.3):
                self._final_readers.append(add(kind, History(), 0, 0, 0)[0])
        if self.aim.has_clients("leaving"):
            self._final_readers.append(add(LeavingClient, History(), 0, 0, 0)[0])
        if has("scripts", 0.6):
            ScriptClient.begin(self.history)
            add(ScriptClient, self.history, 0, other)
        if has("channels", 0.4):
            published = History()
            add(Publisher, published, 0, 0)
            crowd = [Subscriber(self.cluster, n, published, stage.rng_of(f"redis/{n}")) for n in (40, 41, 42)]
            crowd[0].crowd = crowd
            callers += crowd
        if has("groups", 0.3):
            self._final_readers.append(add(GroupClient, History(), 0, 0, 0)[0])
        if self.aim.has_clients("pool"):
            callers.append(PoolClient(self.cluster, 43, stage.rng_of("redis/43")))
        return [*callers, *probers(stage)] if self.aim.has_clients("probers") else callers

    def _check_outcome(self) -> None:
        for client in self._final_readers:
            client.read_finally()
        self._converge()
        super()._check_outcome()
