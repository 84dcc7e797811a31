"""Runs a batch of operations on cache entries, as one request to each shard's leader."""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from typing import Any

import msgspec

from kvstore.errors import KvError
from kvstore.extensions.caches.pools import Hit, LeaderAnswer, Outcome, Pools, outcome_of
from kvstore.node.replication.calls import ReadAnswer
from kvstore.runtime.scatter import Scatter
from kvstore.service.answer_budget import AnswerBytes
from kvstore.service.backend import Backend
from kvstore.service.context import Done
from kvstore.types import ShardId
from kvstore.wire.cache_messages import CachedGet, CacheRequest


class BatchOutcomes(msgspec.Struct):
    held: AnswerBytes
    outcomes: list[Outcome] = []
    epoch: int | None = None
    """The epoch (`kvstore.cache.dedup`) of the last shard leader that answered; None if none answered."""
    replayed: bool | None = None
    """True if every shard had already applied its ops in an earlier attempt. None if no shard was asked."""


class BatchRun:
    """One batch in progress: sends each shard its ops, and collects the outcomes in the batch's order.

    `request` has the accepted ops, and `shards` the shard of each. `refused` has the errors of the other ops,
    by their position in the whole batch."""

    def __init__(
        self,
        backend: Backend,
        pools: Pools,
        request: CacheRequest,
        shards: list[ShardId],
        refused: Mapping[int, KvError],
        deadline: float,
        done: Done[BatchOutcomes],
    ) -> None:
        self._runtime = backend.runtime
        self._pools = pools
        self._request = request
        self._deadline = deadline
        self._result = BatchOutcomes(AnswerBytes(backend.answers))
        self._scatter = Scatter(shards, partial(_finish, self._result, refused, done))

    def start(self) -> None:
        self._scatter.start(partial(self._send, self._request))

    def _send(self, batch: CacheRequest, shard: ShardId, positions: list[int]) -> None:
        ops = tuple([batch.ops[position] for position in positions])
        request = CacheRequest(batch.cache, batch.revision, ops, batch.identity)
        self._pools.send(shard, request, self._deadline, partial(self._on_answer, positions))

    def _on_answer(
        self, positions: list[int], answer: ReadAnswer | None, error: BaseException | None
    ) -> None:
        result = self._result
        if answer is None:
            result.replayed = False
            self._scatter.deliver(positions, [error] * len(positions))
            return
        found = LeaderAnswer(*answer.value)
        result.epoch, result.replayed = found.epoch, result.replayed is not False and found.is_repeated
        outcomes: dict[int, Outcome] = dict(zip(positions, map(outcome_of, found.results), strict=True))
        byte_count = sum([len(each.value) for each in outcomes.values() if type(each) is Hit])
        refusal = result.held.refusal(byte_count)
        if refusal is None:
            result.held.add(byte_count)
        # A get that did not fit into the shard's answer is sent again, unless a later op of the batch changes
        # its key: the get would then see that change.
        again: list[int] = []
        changed: set[bytes] = set()
        for position in reversed(positions):
            op: Any = self._request.ops[position]
            if type(op) is not CachedGet:
                changed.add(op.key)
            elif refusal is not None and outcomes[position] is not None:
                outcomes[position] = refusal
            elif isinstance(outcomes[position], KvError) and op.key not in changed:
                again.append(position)
                del outcomes[position]
        if again:
            gets = msgspec.structs.replace(self._request, identity=None)
            self._runtime.call_soon(self._send, gets, answer.shard, again[::-1])
        self._scatter.deliver(list(outcomes), outcomes.values())


def _finish(
    result: BatchOutcomes, refused: Mapping[int, KvError], done: Done[BatchOutcomes], outcomes: list[Outcome]
) -> None:
    for position in sorted(refused):
        outcomes.insert(position, refused[position])
    result.outcomes = outcomes
    done(result, None)
