"""Executes the ops of a command, exactly once if it has an identity (a session and sequence number)."""

from collections import deque
from types import GeneratorType
from typing import Any, Final

from kvstore.store.kv import mvcc
from kvstore.store.kv.ops import PUT
from kvstore.store.ops import OPS, Packed, declared
from kvstore.store.request_identity import RequestIdentity
from kvstore.store.results import REFUSED, SESSION_UNKNOWN, CommandResult, Result, packed_result
from kvstore.store.sessions import EarlierResults, Session, runs_of
from kvstore.store.slices import RECORD_WORK, Steps
from kvstore.store.write_batch import WriteBatch

NOWHERE: Final[deque[Result]] = deque(maxlen=0)
"""Discards whatever is appended. Followers use it for results that they do not need."""


def apply_once(batch: WriteBatch, command: list[Any]) -> Steps[CommandResult]:
    """Executes the ops that have no stored result from an earlier try. Returns the results of all ops."""
    identity, ops = RequestIdentity(*command[0]), command[1:]
    sessions = batch.sessions
    session = sessions.find(identity)
    if not ops:
        if session.exists:
            sessions.settle(batch, session, identity.acked_below, session.newest)
        return CommandResult(False, [])
    earlier = sessions.recall(batch, session, identity)
    if isinstance(earlier, EarlierResults):
        return (yield from _resume(batch, session, identity, ops, earlier))
    if earlier is not None:
        return CommandResult(False, [earlier] * len(ops))
    if batch.restoring.has_barrier and batch.restoring.barrier.stops(ops):
        return CommandResult(False, [batch.restoring.barrier.refusal()] * len(ops))
    if batch.intents.prepared_count and batch.intents.meets(ops):
        return batch.intents.locked(ops)
    if not session.exists:
        if not sessions.has_room(batch, session):
            return CommandResult(False, [sessions.refusal(session)] * len(ops))
        sessions.open(batch, session)
    batch.has_refused = False
    results: list[Result] = []
    yield from run_ops(batch, ops, results)
    runs = [[identity.indexes, results]]
    if batch.has_refused or type(identity.indexes) is list:
        by_index = dict(zip(identity.indexes_of(len(ops)), results, strict=True))
        runs = runs_of(_final(by_index) if batch.has_refused else by_index)
    if runs:
        sessions.keep(batch, session, identity.sequence, identity.body_hash, runs)
    sessions.settle(batch, session, identity.acked_below, identity.sequence)
    return CommandResult(False, results)


def _resume(
    batch: WriteBatch, session: Session, identity: RequestIdentity, ops: list[Packed], earlier: EarlierResults
) -> Steps[CommandResult]:
    """Handles a retry of a request that was applied in part or completely."""
    sessions, intents = batch.sessions, batch.intents
    indexes = identity.indexes_of(len(ops))
    missing = {index: op for index, op in zip(indexes, ops, strict=True) if index not in earlier.results}
    fresh: dict[int, Result] = {}
    if earlier.is_stale or (batch.restoring.has_barrier and batch.restoring.barrier.stops(ops)):
        fresh = {index: [SESSION_UNKNOWN] for index in missing}
    elif missing:
        to_do = list(missing.values())
        if intents.prepared_count and intents.meets(to_do):
            return intents.locked(ops)
        batch.has_refused = False
        fresh = dict(zip(missing, (yield from apply_ops(batch, to_do)), strict=True))
        runs = runs_of(earlier.results | (_final(fresh) if batch.has_refused else fresh))
        sessions.keep(batch, session, identity.sequence, earlier.body_hash or identity.body_hash, runs)
    sessions.settle(batch, session, identity.acked_below, identity.sequence)
    known = earlier.results | fresh
    return CommandResult(not missing, [known[index] for index in indexes])


def _final(results: dict[int, Result]) -> dict[int, Result]:
    """Drops the REFUSED results, so that a retry executes those ops again."""
    return {index: result for index, result in results.items() if result[0] != REFUSED}


def apply_ops(batch: WriteBatch, ops: list[Packed]) -> Steps[list[Result]]:
    results: list[Result] = []
    yield from run_ops(batch, ops, results)
    return results


def run_ops(batch: WriteBatch, ops: list[Packed], results: list[Result] | deque[Result]) -> Steps[None]:
    position = 0
    while position < len(ops):
        if batch.work >= batch.pause_at:
            yield
        op = ops[position]
        if op[0] == PUT and len(op) == 3:
            position = mvcc.apply_plain_puts(batch, ops, position, results)
        else:
            shape, apply = OPS.get(op[0]) or declared(op[0])
            result: Any = apply(batch, shape(*op[1:]))
            if type(result) is GeneratorType:
                result = yield from result
            if results is not NOWHERE:
                results.append(packed_result(result))
            batch.work += RECORD_WORK
            position += 1
