"""Runs a batch of operations on cache entries, as one request to each shard's leader."""

from collections.abc import Mapping
from functools import partial
from itertools import repeat
from typing import Any

import msgspec

from kvstore.errors import KvError, ShardSealed
from kvstore.extensions.caches.pools import Hit, LeaderAnswer, Outcome, Pools, outcome_of
from kvstore.node.replication.calls import ReadAnswer
from kvstore.node.replication.routing.parts import Part
from kvstore.service.answer_budget import AnswerBytes
from kvstore.service.backend import Backend
from kvstore.service.context import Context, Done
from kvstore.types import ShardId
from kvstore.wire.cache_messages import CachedGet, CacheRequest


class BatchOutcomes(msgspec.Struct):
    held: AnswerBytes
    outcomes: list[Outcome] = []
    epoch: int | None = None
    """The epoch (`kvstore.rules.caches.dedup`) of the last shard leader that answered; None if none
    answered."""
    replayed: bool | None = None
    """True if every shard had already applied its ops in an earlier attempt. None if no shard was asked."""


class BatchRun:
    """One batch in progress: sends each shard its ops, and collects the outcomes in the batch's order.

    `request` has the accepted ops, and `homes` the key that selects the shard of each. `refused` has the
    errors of the other ops, by their position in the whole batch."""

    def __init__(
        self,
        backend: Backend,
        pools: Pools,
        context: Context,
        request: CacheRequest,
        homes: list[bytes],
        refused: Mapping[int, KvError],
        done: Done[BatchOutcomes],
    ) -> None:
        self._runtime = backend.runtime
        self._router = backend.router
        self._pools = pools
        self._context = context
        self._request = request
        self._homes = homes
        self._deadline = context.deadline
        self._result = BatchOutcomes(AnswerBytes(backend.answers))
        self._refused = refused
        self._done = done
        self._outcomes: dict[int, Outcome] = {}

    def start(self, by_shard: Mapping[ShardId, list[int]]) -> None:
        if not by_shard:
            self._deliver({})
        for shard, positions in by_shard.items():
            self._send(self._request, Part(shard, positions, positions))

    def _send(self, batch: CacheRequest, part: Part) -> None:
        ops = tuple([batch.ops[position] for position in part.positions])
        request = CacheRequest(batch.cache, batch.revision, ops, batch.identity)
        done = partial(self._on_answer, batch, part)
        self._pools.send(part.shard, request, self._deadline, done, is_doubtful=part.is_doubtful)

    def _on_answer(
        self, batch: CacheRequest, part: Part, answer: ReadAnswer[Any] | None, error: BaseException | None
    ) -> None:
        result, positions = self._result, part.positions
        if isinstance(error, ShardSealed):
            pieces = part.cut(self._router.shard_map, self._homes.__getitem__, error.is_doubtful)
            if self._context.shard is not None:
                # The client keeps the answer's epoch under this shard's id.
                self._context.shard = pieces[0].shard if len(pieces) == 1 else None
            for piece in pieces:
                self._send(batch, piece)
            return
        if answer is None:
            result.replayed = False
            self._deliver(dict.fromkeys(positions, error))
            return
        found = LeaderAnswer(*answer.value)
        result.epoch, result.replayed = found.epoch, result.replayed is not False and found.is_repeated
        outcomes = dict(zip(positions, map(outcome_of, found.results, repeat(found.fill_token)), strict=True))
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
            if not isinstance(op, CachedGet):
                changed.add(op.key)
            elif refusal is not None and not isinstance(outcomes[position], bytes | None):
                outcomes[position] = refusal
            elif isinstance(outcomes[position], KvError) and op.key not in changed:
                again.append(position)
                del outcomes[position]
        if again:
            gets = msgspec.structs.replace(self._request, identity=None)
            self._runtime.call_soon(self._send, gets, part.only(set(again).__contains__))
        self._deliver(outcomes)

    def _deliver(self, outcomes: dict[int, Outcome]) -> None:
        self._outcomes |= outcomes
        if len(self._outcomes) < len(self._homes):
            return
        result = self._result
        result.outcomes = [self._outcomes[position] for position in range(len(self._homes))]
        for position in sorted(self._refused):
            result.outcomes.insert(position, self._refused[position])
        self._done(result, None)
