"""A fast path for batches of only puts without options: the results of `batch.py` for half the work per put.

Bulk loads and the clients' coalesced calls send such batches. At 80,000 puts a second, each microsecond per
put takes 8 % of a core.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Protocol

import msgspec

from kvstore.access.caller import UNRESTRICTED
from kvstore.node.replication.calls import Answer
from kvstore.service.backend import Backend
from kvstore.service.context import Context
from kvstore.service.guard import UNDERSCORE
from kvstore.service.key_ops import Outcome, outcome_of
from kvstore.store import commands
from kvstore.store.answer_size import fitting_count
from kvstore.store.kv.ops import Put, PutResult
from kvstore.types import ShardId


class KeyValue(Protocol):
    key: Any
    value: Any


class BulkPuts:
    """A batch in progress. It is passed to `done` as its own result: `outcomes`, `clock_ms` and `replayed`
    then mean the same as in `batch.BatchResult`."""

    __slots__ = (
        "_context",
        "_deadline",
        "_done",
        "_identity",
        "_parts",
        "_router",
        "_waiting",
        "clock_ms",
        "outcomes",
        "replayed",
    )

    def start(
        self, backend: Backend, context: Context, puts: Sequence[KeyValue], done: Callable[[BulkPuts], None]
    ) -> bool:
        """Start the puts and return True. Returns False, and does nothing, if any put might be refused."""
        limits, router = backend.limits, backend.router
        key_bytes_max, value_bytes_max = limits.key_bytes_max, limits.value_bytes_max
        may_write = None if context.caller is UNRESTRICTED else context.caller.rights.may_write
        ops: list[Any] = []
        byte_count = 0
        for put in puts:
            key, value = put.key, put.value
            if (
                type(key) is not bytes
                or type(value) is not bytes
                or not 0 < (key_bytes := len(key)) <= key_bytes_max
                or key[0] == UNDERSCORE
                or (value_bytes := len(value)) > value_bytes_max
                or (may_write is not None and not may_write(key))
            ):
                return False
            byte_count += key_bytes + value_bytes
            ops.append([commands.PUT, key, value])
        if not 0 < len(ops) <= limits.batch_ops_max or byte_count > limits.batch_bytes_max:
            return False
        identity = self._identity = context.identity
        if identity is not None and identity.body_hash is not None:
            return False
        self._router, self._context, self._deadline, self._done = router, context, context.deadline, done
        parts = self._parts = _by_shard(ops, router.shards(), router.shard_of)
        if len(parts) == 1:
            backend.route(context, *parts)
        self.outcomes: list[Outcome] = [None] * len(ops)
        self.replayed, self.clock_ms, self._waiting = True, 0, len(parts)
        for shard, (positions, _) in list(parts.items()):
            self._write(shard, 0, len(positions))
        return True

    def _write(self, shard: ShardId, first: int, count: int) -> None:
        """Send `count` of a shard's puts, from index `first`. Normally that is all of them. They are split
        only if the shard refuses the command because the values that it would replace are too large in total.
        """
        identity = self._identity
        if identity is not None and first:
            identity = msgspec.structs.replace(identity, indexes=first)
        command = commands.encode(identity, self._parts[shard][1][first : first + count])
        done = partial(self._on_written, shard, first, count)
        self._router.write_then(shard, command, identity is not None, self._deadline, done)

    def _on_written(
        self, shard: ShardId, first: int, count: int, answer: Answer | None, error: BaseException | None
    ) -> None:
        positions, outcomes = self._parts[shard][0][first:], self.outcomes
        if answer is not None:
            self.clock_ms = answer.clock_ms
            self.replayed = self.replayed and answer.result.replayed
            for position, result in zip(positions[:count], answer.result.results, strict=True):
                is_put = len(result) == 5 and not result[0]
                outcomes[position] = PutResult(*result) if is_put else outcome_of(Put, result)
            if count < len(positions):
                self._write(shard, first + count, count)
                return
        elif fits := fitting_count(error):
            self._write(shard, first, fits)
            return
        else:
            self.replayed = False
            del self._parts[shard]
            for position in positions:
                outcomes[position] = error
        self._waiting -= 1
        if self._waiting == 0:
            self._context.shard = next(iter(self._parts)) if len(self._parts) == 1 else None
            self._done(self)


def _by_shard(
    ops: list[Any], shards: Sequence[ShardId], shard_of: Callable[[bytes], ShardId]
) -> dict[ShardId, tuple[list[int], list[Any]]]:
    """Return for each shard the positions of its ops in the batch, and the ops."""
    if len(shards) == 1:
        return {shards[0]: (list(range(len(ops))), ops)}
    parts: dict[ShardId, tuple[list[int], list[Any]]] = {}
    for position, op in enumerate(ops):
        shard = shard_of(op[1])
        if shard not in parts:
            parts[shard] = ([], [])
        part = parts[shard]
        part[0].append(position)
        part[1].append(op)
    return parts
