"""The routes of locks and elections. Each request for a lock gets an entry in the lock's queue. The `token`
in paths and answers is that entry's unguessable id (its "claim"), in hexadecimal."""

from typing import Any, Final, NotRequired, TypedDict

import msgspec

from kvstore import units
from kvstore.base.encoding import api
from kvstore.base.encoding.bodies import Duration, Text, bytes_of, named_bytes
from kvstore.errors import InvalidArgument, KeyNotFound
from kvstore.ports.http.exchange import REPLAYED, Exchange
from kvstore.ports.http.kv import FRESHNESS, age_head, consistency_of
from kvstore.ports.http.routes import IDENTITY, Parameter, Routes
from kvstore.service.coordination.locks import CurrentHolder, Queue, StillWaiting, Terms
from kvstore.store.locks.ops import TTL_MS_MAX, TTL_MS_MIN, WAIT_MS_MAX
from kvstore.store.locks.queue import ENTRIES_MAX


class _Request(msgspec.Struct, forbid_unknown_fields=True):
    ttl: Duration
    wait: Duration = None
    value: Text = None
    value_b64: Text = None


class Claim(_Request):
    """A request for a lock. By default it does not wait, and its value is empty. If `permits` is above 1, the
    lock is a semaphore, which that many callers may hold at once."""

    permits: int = 1


class Candidacy(_Request):
    """A request to become the leader. It needs a value, and by default waits as long as its timeout
    allows."""


class Claimed(TypedDict):
    token: str
    fence: int
    ttl_ms: int


class Waiting(TypedDict):
    poll: int
    poll_ms: int
    token: str


class OneWaiter(TypedDict):
    waited_ms: int | None
    value: NotRequired[str]
    value_b64: NotRequired[str]


class OneHolder(TypedDict):
    fence: int
    ttl_ms: int
    held_ms: int | None
    value: NotRequired[str]
    value_b64: NotRequired[str]


class Holder(OneHolder):
    """The holder of a lock. For a semaphore, these fields describe the oldest holder, and `permits` and all
    `holders` are added."""

    waiting: int
    permits: NotRequired[int]
    holders: NotRequired[list[OneHolder]]
    waiters: NotRequired[list[OneWaiter] | None]


class Kept(TypedDict):
    fence: int
    ttl_ms: int


class Released(TypedDict):
    released: bool


class Freed(TypedDict):
    freed: bool


_EXPECTED: Final = 'an object with "ttl", like "10s", and possibly "wait" and "value"'
_WAITING: Final = ("Only with KV-Poll: repeat the request at once, with `poll` in that header.", Waiting)
_TAKE: Final = {
    "grant": "lock",
    "headers": (*IDENTITY, "KV-Poll"),
    "errors": (404, 409, 413, 421, 422, 429, 501, 503, 504, 507),
}
_SHOW: Final = {
    "grant": "lock",
    "parameters": FRESHNESS,
    "headers": ("KV-Waiters",),
    "errors": (404, 421, 501, 503, 504),
}
_FREE: Final = {
    "parameters": (Parameter("fence", "integer", "The fence of the holder to remove. It is required."),),
    "headers": IDENTITY,
    "answers": {200: ("That holder is removed.", Freed)},
    "errors": (409, 412, 421, 422, 429, 501, 503, 504),
}
_HOLD: Final = {"grant": "lock", "errors": (404, 421, 429, 503, 504)}

routes = Routes()


@routes.add(
    "POST", "/v1/locks/{name}", body=Claim, answers={200: ("Acquired.", Claimed), 202: _WAITING}, **_TAKE
)
async def lock(exchange: Exchange, name: str) -> None:
    """Acquire a fair lock or a permit of a semaphore, or wait for it. Each holder gets a higher fencing token
    (`fence`) than the last."""
    queue, body = _lock(exchange, name), exchange.body(Claim, _EXPECTED)
    body.wait = 0 if body.wait is None else body.wait
    if body.value is None and body.value_b64 is None:
        body.value = b""
    await _take(exchange, queue, body, body.permits)


@routes.add("GET", "/v1/locks/{name}", answers={200: ("The lock is held.", Holder)}, **_SHOW)
async def lock_holder(exchange: Exchange, name: str) -> None:
    """Show the holder of a lock, or the holders of a semaphore."""
    await _show_holder(exchange, _lock(exchange, name))


@routes.add("DELETE", "/v1/locks/{name}", audit="lock free", **_FREE)
async def lock_free(exchange: Exchange, name: str) -> None:
    """Take a lock, or a permit of a semaphore, from the holder with this `fence`. The next waiter gets it."""
    await _free(exchange, _lock(exchange, name))


@routes.add("DELETE", "/v1/locks/{name}/{token}", answers={200: ("Released.", Released)}, **_HOLD)
async def unlock(exchange: Exchange, name: str, token: str) -> None:
    """Release a lock. The request is safe to retry."""
    await _release(exchange, _lock(exchange, name), token)


@routes.add("PUT", "/v1/locks/{name}/{token}/keepalive", answers={200: ("Renewed.", Kept)}, **_HOLD)
async def lock_keepalive(exchange: Exchange, name: str, token: str) -> None:
    """Hold a lock for another TTL."""
    await _renew(exchange, _lock(exchange, name), token)


@routes.add(
    "POST",
    "/v1/elections/{name}",
    body=Candidacy,
    answers={200: ("Elected.", Claimed), 202: _WAITING},
    **_TAKE,
)
async def campaign(exchange: Exchange, name: str) -> None:
    """Become the leader of an election. Without `wait`, wait as long as the request's timeout allows."""
    await _take(exchange, _election(exchange, name), exchange.body(Candidacy, _EXPECTED))


@routes.add("GET", "/v1/elections/{name}", answers={200: ("There is a leader.", Holder)}, **_SHOW)
async def election(exchange: Exchange, name: str) -> None:
    """Show the leader of an election."""
    await _show_holder(exchange, _election(exchange, name))


@routes.add("DELETE", "/v1/elections/{name}", audit="election free", **_FREE)
async def election_free(exchange: Exchange, name: str) -> None:
    """Take the leadership from the leader with this `fence`. The next candidate gets it."""
    await _free(exchange, _election(exchange, name))


@routes.add("DELETE", "/v1/elections/{name}/{token}", answers={200: ("Resigned.", Released)}, **_HOLD)
async def resign(exchange: Exchange, name: str, token: str) -> None:
    """Give up the leadership. The request is safe to retry."""
    await _release(exchange, _election(exchange, name), token)


@routes.add("PUT", "/v1/elections/{name}/{token}/keepalive", answers={200: ("Renewed.", Kept)}, **_HOLD)
async def election_keepalive(exchange: Exchange, name: str, token: str) -> None:
    """Stay the leader for another TTL."""
    await _renew(exchange, _election(exchange, name), token)


def _lock(exchange: Exchange, name: str) -> Queue:
    return exchange.service.locks.lock(exchange, api.percent_decoded(name, "the key"))


def _election(exchange: Exchange, name: str) -> Queue:
    return exchange.service.locks.election(exchange, api.percent_decoded(name, "the key"))


async def _take(exchange: Exchange, queue: Queue, body: _Request, permits: int = 1) -> None:
    wait_ms = None if body.wait is None else units.duration_ms(str(body.wait), "$.wait", 0, WAIT_MS_MAX)
    ttl_ms = units.duration_ms(str(body.ttl), "$.ttl", TTL_MS_MIN, TTL_MS_MAX)
    request, value = exchange.request, bytes_of(body.value, body.value_b64, "value", "$")
    offer = request.headers.get("KV-Poll")
    poll = None if offer is None else api.integer(offer, "KV-Poll", 0, api.INT64_MAX)
    taking = queue.take(Terms(ttl_ms, wait_ms, value, permits, poll))
    request.on_gone = request.on_end_of_input = taking.abandon
    try:
        held = await taking.run()
    finally:
        request.on_gone = request.on_end_of_input = None
    if isinstance(held, StillWaiting):
        exchange.reply(Waiting(poll=held.poll, poll_ms=held.poll_ms, token=taking.claim.hex()), 202)
        return
    claimed = Claimed(token=taking.claim.hex(), fence=held.fence, ttl_ms=held.left_ms)
    exchange.reply(claimed, head=b"KV-Revision: %d\r\n" % held.fence)


async def _show_holder(exchange: Exchange, queue: Queue) -> None:
    waiters_max = api.integer(exchange.request.headers.get("KV-Waiters", "0"), "KV-Waiters", 0, ENTRIES_MAX)
    state = await queue.holder(*consistency_of(exchange.query), waiters_max)
    head = age_head(state.staleness_s)
    if not state.holders:
        exchange.fail(KeyNotFound("there is no holder"), head)
        return
    head += b"KV-Revision: %d\r\n" % state.holders[0].fence
    fields = _holder_fields(exchange, state.holders[0], waiting=state.waiting_count)
    if state.permits > 1:
        fields["permits"] = state.permits
        fields["holders"] = [_holder_fields(exchange, holder) for holder in state.holders]
    if waiters_max:
        fields["waiters"] = [
            named_bytes("value", each.value, {"waited_ms": each.waited_ms}, exchange.wants_msgpack)
            for each in state.waiters
        ]
    exchange.reply(fields, head=head, clock_ms=state.clock_ms)


def _holder_fields(exchange: Exchange, holder: CurrentHolder, **more: int) -> dict[str, Any]:
    fields = {"fence": holder.fence, "ttl_ms": holder.left_ms, "held_ms": holder.held_ms, **more}
    return named_bytes("value", holder.value, fields, exchange.wants_msgpack)


async def _renew(exchange: Exchange, queue: Queue, token: str) -> None:
    held = await queue.renew(_claim_of(token))
    exchange.reply(Kept(fence=held.fence, ttl_ms=held.left_ms), clock_ms=held.clock_ms)


async def _release(exchange: Exchange, queue: Queue, token: str) -> None:
    exchange.reply(Released(released=True), clock_ms=await queue.release(_claim_of(token)))


async def _free(exchange: Exchange, queue: Queue) -> None:
    if (fence := api.integer_of(exchange.query, "fence", 1, api.INT64_MAX)) is None:
        raise InvalidArgument(
            "give the holder's `fence`, which a GET shows, or release the lock with its token"
        )
    exchange.act.note(fence=fence)
    answer = await queue.free(fence)
    exchange.reply(Freed(freed=True), 200, REPLAYED if answer.result.replayed else b"", answer.clock_ms)


def _claim_of(token: str) -> bytes:
    """Decode a token. A malformed one becomes empty bytes, which the service refuses with `LockLost`."""
    try:
        return bytes.fromhex(token)
    except ValueError:
        return b""
