"""Leases over HTTP: grant, renew, look, list, revoke; and puts of keys that are tied to one."""

from __future__ import annotations

import re
from functools import partial
from typing import Any, Final

from kvstore import units
from kvstore.access.grants import ADMIN
from kvstore.errors import Conflict, Denied, InvalidArgument, KvError, LeaseNotFound, TooLarge
from kvstore.http.messages import Request
from kvstore.node.leases.keepalive import Renewed
from kvstore.node.leases.owners import of_others, owners_of
from kvstore.node.replication.calls import Answer, ReadAnswer
from kvstore.ports.http.context import Context
from kvstore.ports.http.items import failure_fields
from kvstore.runtime.promises import Promise, prefetched
from kvstore.store import commands
from kvstore.store.format import keys
from kvstore.store.leases import ops as lease_commands
from kvstore.store.leases.apply import REVOKED
from kvstore.store.results import PRECONDITION_FAILED, error_of
from kvstore.types import ShardId
from kvstore.wire import api, bodies

_ID = re.compile(r"[A-Za-z0-9._~:@-]{1,64}", re.ASCII)
FRESH_ID_BYTES: Final = 12
PAGE_MAX: Final = 10_000
PAGE: Final = 1_000


def lease_id_of(text: str, where: str) -> bytes:
    if not _ID.fullmatch(text):
        raise InvalidArgument(f"{where} must be 1 to 64 of the characters A-Z a-z 0-9 . _ ~ : @ -")
    return text.encode()


def _path_id(encoded: str) -> bytes:
    decoded = api.percent_decoded(encoded, "the lease's id").decode("utf-8", "replace")
    if not _ID.fullmatch(decoded):
        raise LeaseNotFound("no lease has such an id")
    return decoded.encode()


# ---- grants --------------------------------------------------------------------------------------


def grant(context: Context, request: Request, query: api.Query) -> None:
    body = bodies.grant_body(request.headers, request.body)
    if body.ttl is None:
        raise InvalidArgument(
            'the body needs "ttl", how long the lease lasts without a keepalive, like "10s"'
        )
    limits = context.limits
    ttl_ms = units.duration_ms(str(body.ttl), "$.ttl", limits.ttl_ms_min, limits.ttl_ms_max)
    identity = context.identity(request)
    if body.id is not None:
        lease_id = lease_id_of(body.id, "$.id")
        if body.id == "keepalive":
            raise InvalidArgument("$.id must not be 'keepalive', which is a route")
    elif identity is not None:
        # The same for all repetitions of a request.
        parts = (b"lease", identity.session, b"%d" % identity.sequence)
        lease_id = api.digest(FRESH_ID_BYTES, *parts).hex().encode()
    else:
        lease_id = context.fresh_bytes(FRESH_ID_BYTES).hex().encode()
    request.shard = context.leases.home_of(lease_id)
    maker = request.caller.name.encode()
    op = lease_commands.GrantTo(lease_id, ttl_ms, maker) if maker else lease_commands.Grant(lease_id, ttl_ms)
    context.router.write_then(
        request.shard,
        commands.encode(identity, [op]),
        identity is not None,
        context.deadline(request),
        partial(_granted, context, request, lease_id, ttl_ms),
    )


def _granted(
    context: Context,
    request: Request,
    lease_id: bytes,
    ttl_ms: int,
    answer: Answer | None,
    error: BaseException | None,
) -> None:
    if answer is not None:
        result = answer.result.results[0]
        if result[0] == PRECONDITION_FAILED:
            error = Conflict("a lease with this id lives", lease=lease_id.decode())
        else:
            error = error_of(result)
    if error is not None:
        context.fail(request, error)
        return
    assert answer is not None, "neither answer nor error"
    head = context.head(request, answer.clock_ms)
    if answer.result.replayed:
        head += b"Idempotency-Replayed: true\r\n"
    context.respond_content(request, 201, {"lease": lease_id.decode(), "ttl_ms": ttl_ms}, head)


# ---- whose they are ------------------------------------------------------------------------------


async def _check_owner(
    context: Context, request: Request, lease_ids: list[bytes], deadline: float
) -> dict[bytes, KvError]:
    """Why the caller may not use some of these leases. An administrator may use all."""
    caller = request.caller
    if not caller.name or caller.rights.is_admin:
        return {}
    home_of = context.leases.home_of
    refused: dict[bytes, KvError] = {}
    for lease_id in await of_others(context.router, home_of, lease_ids, caller.name.encode(), deadline):
        try:
            caller.use(ADMIN)
        except Denied as error:
            refused[lease_id] = error
    return refused


async def _must_own(context: Context, request: Request, lease_id: bytes, deadline: float) -> None:
    """Raises: Denied."""
    refused = await _check_owner(context, request, [lease_id], deadline)
    if refused:
        raise Denied("the lease is another user's", grant=ADMIN)


# ---- renewals ------------------------------------------------------------------------------------


def keepalive(context: Context, request: Request, encoded_id: str, query: api.Query) -> None:
    lease_id = _path_id(encoded_id)
    request.shard = context.leases.home_of(lease_id)
    context.answer_by(request, _keep_one(context, request, lease_id))


async def _keep_one(context: Context, request: Request, lease_id: bytes) -> None:
    deadline = context.deadline(request)
    await _must_own(context, request, lease_id, deadline)
    [found] = await context.leases.renew([lease_id], deadline)
    if isinstance(found, KvError):
        raise found
    if found is None:
        raise LeaseNotFound("there is no such lease; it may have expired")
    context.respond_content(request, 200, _renewed_fields(lease_id, found), context.head(request))


def _renewed_fields(lease_id: bytes, found: Renewed) -> dict[str, Any]:
    return {"lease": lease_id.decode(), "ttl_ms": found.left_ms, "granted_ttl_ms": found.ttl_ms}


def keepalive_many(context: Context, request: Request, query: api.Query) -> None:
    lease_ids = bodies.keepalive_body(request.headers, request.body).leases
    most = context.limits.batch_ops_max
    if len(lease_ids) > most:
        detail = f"the body names {len(lease_ids)} leases, batch_ops_max is {most}"
        raise TooLarge(detail, limit="batch_ops_max", max=most, size=len(lease_ids))
    matches = _ID.fullmatch
    for position, lease_id in enumerate(lease_ids):
        if not matches(lease_id):
            lease_id_of(lease_id, f"$.leases[{position}]")
    context.answer_by(request, _keep_many(context, request, lease_ids))


async def _keep_many(context: Context, request: Request, lease_ids: list[str]) -> None:
    wanted = [lease_id.encode() for lease_id in lease_ids]
    results: list[dict[str, Any]] = []
    deadline = context.deadline(request)
    refused = await _check_owner(context, request, wanted, deadline)
    asked = [each for each in wanted if each not in refused]
    renewed = await context.leases.renew(asked, deadline)
    known: dict[bytes, Renewed | KvError | None] = {**dict(zip(asked, renewed, strict=True)), **refused}
    for lease_id, name in zip(lease_ids, wanted, strict=True):
        found = known[name]
        if type(found) is Renewed:
            left_ms, ttl_ms = found.left_ms, found.ttl_ms
            results.append({"status": 200, "lease": lease_id, "ttl_ms": left_ms, "granted_ttl_ms": ttl_ms})
        else:
            error = found if isinstance(found, KvError) else LeaseNotFound("there is no such lease")
            results.append({"lease": lease_id} | failure_fields(error))
    context.respond_content(request, 200, {"results": results}, context.head(request))


# ---- looking -------------------------------------------------------------------------------------


def get(context: Context, request: Request, encoded_id: str, query: api.Query) -> None:
    lease_id = _path_id(encoded_id)
    limit = api.integer_of(query, "limit", 0, PAGE_MAX)
    request.shard = context.leases.home_of(lease_id)
    context.answer_by(request, _get(context, request, lease_id, PAGE if limit is None else limit))


async def _get(context: Context, request: Request, lease_id: bytes, limit: int) -> None:
    router, deadline = context.router, context.deadline(request)
    await _must_own(context, request, lease_id, deadline)
    home = context.leases.home_of(lease_id)
    answer = await router.read(home, ["lease", lease_id, None], "linearizable", deadline)
    if answer.value is None:
        raise LeaseNotFound("there is no such lease; it may have expired")
    generation, ttl_ms, due_ms, _ = answer.value
    fields: dict[str, Any] = {
        "lease": lease_id.decode(),
        "ttl_ms": ttl_ms,
        "remaining_ms": max(0, due_ms - answer.clock_ms),
    }
    shards = (await router.read(home, ["lease_shards", generation], "linearizable", deadline)).value
    found: list[bytes] = []
    has_more = False

    def read(shard: int) -> Promise[ReadAnswer]:
        where = home if shard == keys.HOME_SHARD else ShardId(shard)
        query = ["lease_keys", lease_id, generation, b"", limit - len(found) + 1]
        return router.read(where, query, "linearizable", deadline)

    for reading in prefetched(map(read, shards if limit else ())):
        page, more = (await reading).value
        found += page
        has_more = more or len(found) > limit
        if has_more:
            break
    is_msgpack = api.wants_msgpack(request.headers)
    fields["keys"] = [_key_field(key, is_msgpack) for key in sorted(found[:limit])]
    fields["more"] = has_more
    context.respond_content(request, 200, fields, context.head(request, answer.clock_ms))


def _key_field(key: bytes, is_msgpack: bool) -> Any:
    """Text where the key is UTF-8, else an object with `key_b64`."""
    if is_msgpack:
        return key
    fields: dict[str, Any] = {}
    bodies.named_bytes("key", key, fields)
    return fields.get("key", fields)


def list_all(context: Context, request: Request, query: api.Query) -> None:
    limit = api.integer_of(query, "limit", 1, PAGE_MAX) or PAGE
    cursor = api.text_of(query, "cursor")
    place: list[Any] = [0, b""]
    if cursor is not None:
        place = api.unseal("leases", cursor)
        is_ours = len(place) == 2 and type(place[0]) is int and type(place[1]) is bytes
        if not is_ours or not 0 <= place[0] < len(context.router.shards()):
            raise InvalidArgument("the cursor is not one this service gave out")
    context.answer_by(request, _list(context, request, limit, *place))


async def _list(context: Context, request: Request, limit: int, first: int, after: bytes) -> None:
    router, deadline = context.router, context.deadline(request)
    shards = router.shards()
    found: list[dict[str, Any]] = []
    next_cursor: str | None = None

    def read(number: int) -> Promise[ReadAnswer]:
        query = ["lease_list", after if number == first else b"", limit - len(found)]
        return router.read(shards[number], query, "linearizable", deadline)

    for number, reading in enumerate(prefetched(map(read, range(first, len(shards)))), first):
        answer = await reading
        rows, more = answer.value
        taken = rows[: limit - len(found)]
        found += [
            {"lease": lease_id.decode(), "ttl_ms": ttl_ms, "remaining_ms": max(0, due_ms - answer.clock_ms)}
            for lease_id, ttl_ms, due_ms in taken
        ]
        if more or len(taken) < len(rows):
            next_cursor = api.seal("leases", [number, taken[-1][0]])
            break
        if len(found) == limit and number + 1 < len(shards):
            next_cursor = api.seal("leases", [number + 1, b""])
            break
    if context.view.feature_level():  # Before, leases had no owners.
        by_id = {each["lease"].encode(): each for each in found}
        owners = await owners_of(router, context.leases.home_of, list(by_id), deadline)
        for lease_id, owner in owners.items():
            by_id[lease_id]["owner"] = owner.decode(errors="replace")
    context.respond_content(request, 200, {"leases": found, "next": next_cursor}, context.head(request))


# ---- ends ----------------------------------------------------------------------------------------


def revoke(context: Context, request: Request, encoded_id: str, query: api.Query) -> None:
    lease_id = _path_id(encoded_id)
    request.shard = context.leases.home_of(lease_id)
    context.answer_by(request, _revoke(context, request, lease_id, context.identity(request)))


async def _revoke(
    context: Context, request: Request, lease_id: bytes, identity: commands.RequestIdentity | None
) -> None:
    """Names the grant that it found, so that however late it comes it ends no other (pitfall 43)."""
    router, deadline = context.router, context.deadline(request)
    await _must_own(context, request, lease_id, deadline)
    home = context.leases.home_of(lease_id)
    answer = await router.read(home, ["lease", lease_id, None], "linearizable", deadline)
    generation = 0 if answer.value is None else answer.value[0]
    if not generation and identity is None:
        raise LeaseNotFound("there is no such lease; it may have expired")
    # Without a grant the session may still know the answer of an earlier try.
    command = commands.encode(identity, [lease_commands.Revoke(lease_id, generation)])
    written = await router.write(home, command, True, deadline)
    result = written.result.results[0]
    refusal = error_of(result)
    if refusal is not None:
        raise refusal
    pending = await context.leases.finish(lease_id, result[1], REVOKED, deadline)
    head = context.head(request, written.clock_ms)
    if written.result.replayed:
        head += b"Idempotency-Replayed: true\r\n"
    fields: dict[str, Any] = {"lease": lease_id.decode(), "revoked": True}
    if pending:
        fields["pending_shards"] = sorted(pending)
    context.respond_content(request, 202 if pending else 200, fields, head)
