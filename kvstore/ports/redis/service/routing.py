"""Takes a request to the replica that runs it, through the node's router.

A request that writes is queued at the shard's leader. One that only reads runs here, at this node's replica
if it has one, and otherwise at the leader.
"""

import math
from collections.abc import Callable, Iterable
from functools import partial
from typing import Final

import msgspec

from kvstore.base.budget import LARGE_BYTES
from kvstore.base.runtime.promises import then
from kvstore.errors import InvalidArgument, KvError, Unavailable
from kvstore.node.replication.calls import Done, Handler, ReadAnswer, UnloggedAnswer, UnloggedCall
from kvstore.node.replication.replica import Replica
from kvstore.ports.redis.service.census import Census
from kvstore.ports.redis.service.execution.executor import Executor
from kvstore.ports.redis.service.execution.large import LargeCommands
from kvstore.ports.redis.service.leader.pending import RequestCall
from kvstore.ports.redis.service.leader.sequencer import Sequencer
from kvstore.ports.redis.service.scripts import Scripts
from kvstore.ports.redis.service.wire import Cancel, Ran, Request, SharedPipeline, pack, unpack_request
from kvstore.service.backend import Backend
from kvstore.store.kv.queries import Revision, Revisions
from kvstore.types import ShardId
from kvstore.wire import peer

READ_S_MAX: Final = 60.0
"""A read may run this long while its client is connected. It delays no other command, unlike a write."""


class Routing:
    def __init__(
        self,
        backend: Backend,
        scripts: Scripts,
        census: Census,
        on_bloated: Callable[[Iterable[tuple[int, bytes]]], None],
    ) -> None:
        self._backend = backend
        self._router = backend.router
        self._now = backend.runtime.now
        self._scripts = scripts
        self._census = census
        self._on_bloated = on_bloated
        self._large = LargeCommands(backend)
        self._sequencers: dict[ShardId, Sequencer] = {}
        self._handler = Handler(self._at_leader, self._forward_message, for_resend=_resent, is_deferred=True)

    def call_for(self, message: Request | Cancel, key: bytes, deadline: float, done: Done) -> RequestCall:
        """Builds a router call that takes `message` to the shard of `key`, and gives `done` the answer."""
        return self._call(self._router.shard_of(key), message, deadline, done, key)

    def start(self, call: RequestCall) -> None:
        replica = None if call.is_write else self._router.local(call.shard)
        # After a start, a replica's clock lacks the time that it was away, until it hears the leader's.
        if replica is None or self._router.clock_of(call.shard) is None:
            self._router.dispatch(call)
        else:
            read(self._backend, replica, call, self._large)

    def on_forwarded(self, forward: peer.ForwardRedis, deadline: float, done: Done) -> None:
        try:
            message = unpack_request(forward.parcel)
            if isinstance(message, Request):
                if not math.isfinite(message.began_s + message.held_until_s):
                    raise msgspec.ValidationError("its time is not a number")
                message = _shifted(message, self._now())
        except (msgspec.MsgspecError, UnicodeDecodeError) as error:
            done(None, InvalidArgument(f"{self._backend.view.me} cannot read the commands: {error}"))
            return
        call = self._call(forward.shard, message, deadline, done, None)
        call.is_forwarded, size = True, len(forward.parcel)
        if size <= LARGE_BYTES or self._router.reserve_forwarded(call, size, _is_urgent(message)):
            self._router.dispatch(call)

    def _call(
        self, shard: ShardId, message: Request | Cancel, deadline: float, done: Done, key: bytes | None
    ) -> RequestCall:
        call = UnloggedCall(shard, deadline, done, key, request=message, handler=self._handler)
        call.is_write, call.identified = message.identity is not None, True
        return call

    def _forward_message(
        self, number: int, shard: ShardId, message: Request | Cancel, timeout_ms: int
    ) -> peer.ForwardRedis:
        if isinstance(message, Request):
            message = _shifted(message, -self._now())
        return peer.ForwardRedis(number, shard, pack(message), timeout_ms)

    def _at_leader(self, replica: Replica, call: RequestCall) -> None:
        if not call.is_write:
            read(self._backend, replica, call, self._large)
            return
        shard = replica.shard
        if shard in self._sequencers:
            self._sequencers[shard].check_term()
        if shard not in self._sequencers:
            self._sequencers[shard] = Sequencer(
                self._backend,
                replica,
                self._scripts,
                self._census,
                self._large,
                self._on_bloated,
                partial(self._sequencers.pop, shard),
            )
        self._sequencers[shard].take(call)


def _is_urgent(message: Request | Cancel) -> bool:
    """Whether a lack of memory must not refuse it: it may have run already, or bundles small commands."""
    return (
        isinstance(message, Cancel)
        or message.is_resent
        or len(message.pipelines) > 1
        or any(isinstance(each, SharedPipeline) for each in message.pipelines)
    )


def _shifted(request: Request, by_s: float) -> Request:
    """Adds `by_s` to the request's timestamps. Nodes share no clock, so these are sent as relative times."""
    held_until_s = request.held_until_s + by_s if request.may_wait else 0.0
    return msgspec.structs.replace(request, began_s=request.began_s + by_s, held_until_s=held_until_s)


def _resent(message: Request | Cancel) -> Request | Cancel:
    """Flags the request as resent. It is changed in place, because every later resend needs the flag too."""
    if isinstance(message, Request):
        message.is_resent = True
    return message


def read(backend: Backend, replica: Replica, call: RequestCall, large: LargeCommands) -> None:
    """Runs a read-only request on a snapshot of `replica`, once the replica has all committed writes."""
    request = call.request
    assert isinstance(request, Request), "a cancellation is a write"

    def on_read(answer: ReadAnswer[Revisions] | None, error: BaseException | None) -> None:
        if error is not None:
            call.fail(error)
        elif answer is None or answer.shard != replica.shard:
            call.fail(Unavailable(f"shard {replica.shard} has split"))
        elif answer.is_remote:
            # This replica is cut off, so the shard's leader answered the `Revision` query below. Even at the
            # same revision, the replica may lack locks that transactions hold, so send the Redis request to
            # the leader too.
            backend.router.dispatch(call)
        else:
            executor = Executor(backend, replica, large, is_forwarded=call.is_forwarded)
            executor.overrun = partial(_read_overrun, backend, call, request)
            then(run(executor), on_ran)

    async def run(executor: Executor) -> bytes:
        try:
            packed = pack(Ran(await executor.drive(executor.run_all(request.pipelines))))
            if executor.is_large:
                await backend.turns.next()
            return packed
        finally:
            large.leave(executor)

    def on_ran(packed: bytes | None, error: BaseException | None) -> None:
        if packed is not None:
            call.finish(UnloggedAnswer(replica.shard, packed, replica.stamp_ms(backend.runtime.now())))
        else:
            call.fail(error if isinstance(error, KvError) else KvError(f"internal error ({error!r})"))

    backend.router.read_then(
        replica.shard, Revision(), "linearizable", call.deadline, on_read, None, call.key
    )


def _read_overrun(backend: Backend, call: RequestCall, request: Request, ran_s: float) -> str | None:
    if call.done is None:
        return "ERR the client has left"
    limit_s = backend.config.timeouts.request_s
    # `READ_S_MAX` is only for clients that are still connected to this node: another node that forwarded the
    # read would not wait that long.
    if not (call.is_forwarded or request.ends_early):
        limit_s = max(limit_s, READ_S_MAX)
    return f"ERR the command ran longer than its limit of {limit_s:g} s" if ran_s >= limit_s else None
