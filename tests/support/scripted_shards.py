"""Shards that give scripted answers to the ops of transactions."""

from collections.abc import Callable
from typing import Any

from kvstore.base.runtime.promises import Promise
from kvstore.errors import KvError, OutcomeUnknown
from kvstore.node.replication.calls import Answer
from kvstore.node.replication.routing.router import Router
from kvstore.placement import ShardMap
from kvstore.store import commands
from kvstore.store.results import OK, CommandResult
from kvstore.store.txn.apply import COMMITTED, NO, YES
from kvstore.store.txn.ops import DECIDE, PREPARE
from kvstore.types import ShardId
from tests.support.api_node import StubRuntime

X, Y, Z = ShardId(0), ShardId(3), ShardId(7)
VOTE = [OK, YES, [True, None, None]]
CLOCK_MS = 5_000

type Script = Callable[[ShardId, list[Any]], list[Any] | KvError | None]
"""Returns a shard's scripted answer to an op, or None for the default answer."""


def results_of(shard: ShardId, branch: bool = True) -> list[Any]:
    return [OK, 100 + shard, [[OK, 100 + shard, 1, True, None]], branch]


class Shards:
    """A router whose shards answer as scripted; by default every op succeeds."""

    def __init__(self, runtime: StubRuntime) -> None:
        self.runtime = runtime
        self.shard_map = ShardMap(8)
        self.asked: list[tuple[ShardId, list[Any], float]] = []
        self.script: Script = lambda shard, op: None
        self.delay_s = 0.0
        self.is_silent: Callable[[ShardId, list[Any]], bool] = lambda shard, op: False

    def leads_paused_shard(self) -> bool:
        return False

    def clock_of(self, shard: ShardId) -> int | None:
        return CLOCK_MS + shard

    run = Router.run

    def write(
        self,
        shard: ShardId,
        command: bytes,
        identified: bool,
        deadline: float,
        key: Any = None,
        *,
        is_doubtful: bool = False,
        **_flow: object,
    ) -> Promise[Answer]:
        commands.check(command)
        _, (op,) = commands.decode(command)
        self.asked.append((shard, op, self.runtime.time_s))
        promise: Promise[Answer] = Promise()
        if self.is_silent(shard, op):
            late = OutcomeUnknown("late")
            self.runtime.call_later(deadline - self.runtime.time_s, promise.fail, late)
            return promise
        result = self.script(shard, op)
        if result is None:
            result = {
                PREPARE: VOTE,
                DECIDE: [OK, COMMITTED, results_of(shard)] if op[0] == DECIDE and op[2] else [OK, NO],
            }.get(op[0], [OK, 0])
        if isinstance(result, KvError):
            promise.fail(result)
        else:
            answer = Answer(shard, CommandResult(False, [result]), CLOCK_MS + shard)
            if self.delay_s:
                self.runtime.call_later(self.delay_s, promise.resolve, answer)
            else:
                promise.resolve(answer)
        return promise

    def ops(self, code: int) -> list[tuple[ShardId, list[Any]]]:
        return [(shard, op) for shard, op, _ in self.asked if op[0] == code]
