"""Fills an empty store from a backup, in steps that may be repeated: begin, leases, keys, leases again, end.

What the steps do to a shard is in `store.restore`. Nothing is remembered here: `kvctl backup restore` sends
the steps, to any nodes, and after a crash of either side all of them once more.
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine
from typing import Annotated, Any, Final, NamedTuple, TypeVar

import msgspec

from kvstore.access import directory
from kvstore.access.directory import ON, Directory
from kvstore.errors import InvalidArgument, KvError, NotFound, Unavailable
from kvstore.http.messages import Request
from kvstore.node.features import ACCESS_KEY
from kvstore.node.leases.keepalive import ATTACHMENTS_MAX
from kvstore.ports.http.context import Context
from kvstore.ports.http.leases import lease_id_of
from kvstore.runtime.promises import gather, spawn
from kvstore.store import commands
from kvstore.store.kv.ops import Put
from kvstore.store.leases.ops import Grant, LeaseId, Own, Owner, Renew
from kvstore.store.ops import Key
from kvstore.store.restore.apply import EMPTYING, FILLING, WHOLE
from kvstore.store.restore.ops import BeginRestore, EndRestore, Restore
from kvstore.store.results import REFUSED, error_of
from kvstore.types import ShardId
from kvstore.wire import api, bodies
from kvstore.wire.bodies import RestoreStep

_Row = TypeVar("_Row")
_TtlMs = Annotated[int, msgspec.Meta(ge=1, le=1 << 51)]
"""Above any `limits.ttl_ms_max`, and far from where a deadline overflows."""


class KeyRow(NamedTuple):
    key: Key
    value: bytes
    content_type: Annotated[str, msgspec.Meta(pattern=r"\A[^\r\n]*\Z")] | None
    lease: LeaseId | None
    ttl_ms: _TtlMs | None


class LeaseRow(NamedTuple):
    lease_id: LeaseId
    ttl_ms: _TtlMs
    owner: Owner | None = None


class RecordRow(NamedTuple):
    key: Key
    value: bytes


class Stand(NamedTuple):
    """What a shard says of its restore."""

    restore_id: bytes
    state: int
    key_count: int


def restore(context: Context, request: Request, query: api.Query) -> None:
    step = bodies.restore_step(request.body)
    context.answer_by(request, _answer(context, request, step))


async def _answer(context: Context, request: Request, step: RestoreStep) -> None:
    content = await _STEPS[step.step](context, step, context.deadline(request))
    context.respond_content(request, 200, content, context.head(request))


async def _begin(context: Context, step: RestoreStep, deadline: float) -> dict[str, Any]:
    """Close all shards, or find the restore of this backup that has closed them. A store that holds anything
    stays as it is."""
    if not step.id:
        raise InvalidArgument("$.id: name the backup")
    stands = await _stands(context, deadline)
    earlier = {each.restore_id: each.state for each in stands.values() if each.restore_id.startswith(step.id)}
    key_count = sum(each.key_count for each in stands.values())
    if key_count and earlier and all(each.state == WHOLE for each in stands.values()):
        return {"id": next(iter(earlier)), "state": "open"}
    # Each restore has an id of its own: nothing that is late from one of before finds this one.
    unfinished = [
        each.restore_id for each in stands.values() if each.state == FILLING and each.restore_id in earlier
    ]
    restore_id = unfinished[0] if unfinished else step.id + context.fresh_bytes(8)
    _check_free(restore_id, stands)
    results = await _tell_all(context, BeginRestore(restore_id, step.revision, step.clock_ms), deadline)
    stands = {shard: Stand(id, state, count) for shard, (_, state, id, count) in results.items()}
    try:
        _check_free(restore_id, stands)
    except KvError:
        # Somebody was quicker. Shards that are as empty as before go on.
        vacant = [shard for shard, stand in stands.items() if stand == (restore_id, FILLING, 0)]
        await gather(
            [spawn(_tell(context, shard, EndRestore(restore_id, False), deadline)) for shard in vacant]
        )
        raise
    # Shards are opened when everything is there: one that is open says so of all.
    if any(stand.state == WHOLE for stand in stands.values()):
        return {"id": restore_id, "state": "filled"}
    return {"id": restore_id, "state": "filling", "merges_users": True}


def _check_free(restore_id: bytes, stands: dict[ShardId, Stand]) -> None:
    """Raises: InvalidArgument."""
    for shard, stand in stands.items():
        if stand.restore_id == restore_id and stand.state in (FILLING, WHOLE):
            continue
        if stand.state in (FILLING, EMPTYING):
            raise InvalidArgument("another restore is under way, or was given up: end it with --abort")
        if stand.key_count:
            raise InvalidArgument(
                f"the store is not empty: shard {shard} holds {stand.key_count} keys", shard=shard
            )


async def _leases(context: Context, step: RestoreStep, deadline: float) -> dict[str, Any]:
    """Grant those that are not there, and renew those that are."""
    found: dict[ShardId, list[Any]] = {}
    owned: dict[ShardId, list[Own]] = {}
    for number, (lease_id, ttl_ms, owner) in enumerate(_rows(step, list[LeaseRow])):
        home = context.leases.home_of(lease_id_of(lease_id.decode("latin-1"), f"$.rows[{number}][0]"))
        found.setdefault(home, []).extend((Grant(lease_id, ttl_ms), Renew([lease_id])))
        if owner is not None:
            owned.setdefault(home, []).append(Own([lease_id], owner))
    await gather([spawn(_fill(context, step.id, shard, ops, deadline)) for shard, ops in found.items()])
    write = context.router.write
    await gather([write(shard, commands.encode(None, ops), True, deadline) for shard, ops in owned.items()])
    return {}


async def _keys(context: Context, step: RestoreStep, deadline: float) -> dict[str, Any]:
    found: dict[ShardId, list[Any]] = {}
    for key, value, content_type, lease, ttl_ms in _rows(step, list[KeyRow]):
        named = {"content_type": content_type, "lease": lease, "ttl_ms": ttl_ms}
        options: Any = {name: option for name, option in named.items() if option is not None}
        found.setdefault(context.shard_of(key), []).append(Put(key, value, options or None))
    await gather([spawn(_put(context, step.id, shard, ops, deadline)) for shard, ops in found.items()])
    return {}


def _rows(step: RestoreStep, shape: type[list[_Row]]) -> list[_Row]:
    """Raises: InvalidArgument, which names the row, before any of them is written."""
    try:
        return msgspec.convert(step.rows, shape, builtin_types=(bytes,))
    except msgspec.ValidationError as error:
        raise InvalidArgument(f"the step {step.step!r}: {str(error).replace('`$', '`$.rows')}") from error


async def _put(context: Context, restore_id: bytes, shard: ShardId, ops: list[Any], deadline: float) -> None:
    """A key whose lease was not in the backup is left out: the lease had ended, and its keys were to go."""
    for _ in range(ATTACHMENTS_MAX):
        ops = await context.leases.attach_all(ops, shard, deadline)
        results = await _fill(context, restore_id, shard, ops, deadline)
        ops = [
            op for op, result in zip(ops, results, strict=True) if result is not None and result[0] == REFUSED
        ]
        if not ops:
            return
    raise Unavailable("a lease's grant or the shard's clock changes too fast", retry_after=1)


async def _end(context: Context, step: RestoreStep, deadline: float) -> dict[str, Any]:
    """Open all shards. The caller has all answers to what it sent before. The users are restored first, so
    that keys which they protect are never open to everybody."""
    for number, (key, value) in enumerate(_rows(step, list[RecordRow])):
        if key == ACCESS_KEY:
            await _merge_users(context, step.id, _users(value, f"$.rows[{number}][1]"), deadline)
    results = await _tell_all(context, EndRestore(step.id, True), deadline)
    if any(state != WHOLE for _, state in results.values()):
        raise NotFound("this backup is not being restored: begin first")
    return {}


def _users(record: bytes, where: str) -> Directory:
    try:
        return directory.decode(record)
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise InvalidArgument(f"{where}: expected the record of users and roles: {error}") from error


async def _merge_users(context: Context, restore_id: bytes, backup: Directory, deadline: float) -> None:
    """Only while all shards are closed: a late copy of the step must not bring back a removed user.

    Raises: AccessRefused; the store then stays closed."""
    stands = await _stands(context, deadline)
    if all((stand.restore_id, stand.state) == (restore_id, FILLING) for stand in stands.values()):
        await context.access.change(lambda held: held.merged(backup), deadline)
        if backup.mode == ON:
            await context.access.until_in_force()


async def _abort(context: Context, step: RestoreStep, deadline: float) -> dict[str, Any]:
    """Empty and open the shards of whatever restore is under way."""
    stands = await _stands(context, deadline)
    closed = {
        shard: stand.restore_id for shard, stand in stands.items() if stand.state in (FILLING, EMPTYING)
    }
    if not closed:
        raise NotFound("no backup is being restored")
    if any(stand.state == WHOLE and stand.restore_id in closed.values() for stand in stands.values()):
        raise InvalidArgument(
            "everything is restored, and some shards serve it: restore again to open the others"
        )
    await gather([spawn(_empty(context, shard, id, deadline)) for shard, id in closed.items()])
    return {}


async def _empty(context: Context, shard: ShardId, restore_id: bytes, deadline: float) -> None:
    """In commands of bounded work."""
    state = EMPTYING
    while state == EMPTYING:
        _, state = await _tell(context, shard, EndRestore(restore_id, False), deadline)


_STEPS: Final[dict[str, Callable[[Context, RestoreStep, float], Coroutine[Any, Any, dict[str, Any]]]]] = {
    "begin": _begin,
    "leases": _leases,
    "keys": _keys,
    "end": _end,
    "abort": _abort,
}


async def _stands(context: Context, deadline: float) -> dict[ShardId, Stand]:
    shards = context.router.shards()
    reads = [context.router.read(shard, ("restore",), "linearizable", deadline) for shard in shards]
    return {shard: Stand(*each.value) for shard, each in zip(shards, await gather(reads), strict=True)}


async def _fill(
    context: Context, restore_id: bytes, shard: ShardId, ops: list[Any], deadline: float
) -> list[Any]:
    results: list[Any] = (await _tell(context, shard, Restore(restore_id, ops), deadline))[1]
    return results


async def _tell_all(context: Context, op: commands.Op, deadline: float) -> dict[ShardId, list[Any]]:
    shards = context.router.shards()
    told = await gather([spawn(_tell(context, shard, op, deadline)) for shard in shards])
    return dict(zip(shards, told, strict=True))


async def _tell(context: Context, shard: ShardId, op: commands.Op, deadline: float) -> list[Any]:
    answer = await context.router.write(shard, commands.encode(None, (op,)), True, deadline)
    result: list[Any] = answer.result.results[0]
    refusal = error_of(result)
    if refusal is not None:
        raise refusal
    return result
