"""A fast path for batches of only puts without options: the results of `batch.py` for half the work per put.

Bulk loads and the clients' coalesced calls send such batches. At 80,000 puts a second, each microsecond per
put takes 8 % of a core.
"""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Protocol

from kvstore.errors import ShardSealed
from kvstore.node.replication.calls import Answer
from kvstore.node.replication.routing.parts import Part, numbered
from kvstore.placement import ShardMap
from kvstore.rules.access.caller import UNRESTRICTED
from kvstore.service.backend import Backend
from kvstore.service.context import Context
from kvstore.service.guard import UNDERSCORE
from kvstore.service.keys.key_ops import Outcome, outcome_of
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
        "_answered",
        "_context",
        "_deadline",
        "_done",
        "_identity",
        "_ops",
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
        self._ops = ops
        by_shard = _by_shard(ops, router.shard_map)
        if len(by_shard) == 1:
            backend.route(context, *by_shard)
        else:
            backend.check_routes(context, by_shard)
        backend.activity.note_all(ops, lambda op: ((op[1], True),))
        self.outcomes: list[Outcome] = [None] * len(ops)
        self._answered: list[ShardId] = []
        self.replayed, self.clock_ms, self._waiting = True, 0, len(by_shard)
        for part in numbered(router.shard_map, by_shard, {}):
            self._write(part, len(part.positions))
        return True

    def _write(self, part: Part, count: int) -> None:
        """Send the first `count` puts of the part. Normally that is all of them. They are divided only if the
        shard refuses the command because the values that it would replace are too large in total."""
        identity, ops = self._identity and self._identity.numbered(part.indexes[:count]), self._ops
        command = commands.encode(identity, [ops[position] for position in part.positions[:count]])
        done = partial(self._on_written, part, count)
        self._router.write_then(
            part.shard,
            command,
            identity is not None,
            self._deadline,
            done,
            is_doubtful=part.is_doubtful,
            requester=self._context,
        )

    def _on_written(self, part: Part, count: int, answer: Answer | None, error: BaseException | None) -> None:
        positions, outcomes = part.positions, self.outcomes
        if answer is not None:
            self.clock_ms = answer.clock_ms
            self.replayed = self.replayed and answer.result.replayed
            for position, result in zip(positions[:count], answer.result.results, strict=True):
                is_put = len(result) == 5 and not result[0]
                outcomes[position] = PutResult(*result) if is_put else outcome_of(Put, result)
            if count < len(positions):
                self._write(part.slice(count), count)
                return
            self._answered.append(part.shard)
        elif isinstance(error, ShardSealed):
            pieces = part.cut(self._router.shard_map, lambda at: self._ops[at][1], error.is_doubtful)
            self._waiting += len(pieces)
            for piece in pieces:
                self._write(piece, len(piece.positions))
        elif fits := fitting_count(error):
            self._write(part, fits)
            return
        else:
            self.replayed = False
            for position in positions:
                outcomes[position] = error
        self._waiting -= 1
        if self._waiting == 0:
            self._context.shard = self._answered[0] if len(self._answered) == 1 else None
            self._done(self)


def _by_shard(ops: list[Any], shard_map: ShardMap) -> dict[ShardId, list[int]]:
    """Return the positions of each shard's puts. This is `parts.grouped` without a call for each key."""
    if shard_map.count == 1:
        return {shard_map.shards[0]: list(range(len(ops)))}
    by_shard: dict[ShardId, list[int]] = {}
    shard_of = shard_map.shard_of
    for position, op in enumerate(ops):
        shard = shard_of(op[1])
        if shard in by_shard:
            by_shard[shard].append(position)
        else:
            by_shard[shard] = [position]
    return by_shard
