"""Finds the replica that runs a parcel: for a read this node's own, if it has one; otherwise the leader."""

from __future__ import annotations

import math
from functools import partial

import msgspec

from kvstore.core.wire import peer
from kvstore.errors import InvalidArgument
from kvstore.node.replication.calls import Call, Done, Shortcut
from kvstore.node.replication.replica import Replica
from kvstore.ports.redis.service.leader import Leader
from kvstore.ports.redis.service.parcel import Cancel, Parcel, pack, unpack_request
from kvstore.ports.redis.service.reader import read
from kvstore.ports.redis.service.scripts import Scripts
from kvstore.service.backend import Backend
from kvstore.types import ShardId


class Runner:
    def __init__(self, backend: Backend, scripts: Scripts) -> None:
        self._backend = backend
        self._router = backend.router
        self._now = backend.runtime.now
        self._scripts = scripts
        self._leaders: dict[ShardId, Leader] = {}
        self._shortcut = Shortcut(self._at_leader, self._message, lambda _: (), _resent, is_deferred=True)

    def call_for(self, request: Parcel | Cancel, key: bytes, deadline: float, done: Done) -> Call:
        """`done` gets a `ReadAnswer` whose value is a packed `Ran` or `Waiting`."""
        return self._call(self._router.shard_of(key), request, deadline, done, key)

    def start(self, call: Call) -> None:
        replica = None if call.is_write else self._router.local(call.shard)
        if replica is None:
            self._router.dispatch(call)
        else:
            read(self._backend, replica, call)

    def on_forwarded(self, message: peer.ForwardRedis, deadline: float, done: Done) -> None:
        try:
            request = unpack_request(message.parcel)
            if isinstance(request, Parcel):
                if not math.isfinite(request.began_s + request.held_until_s):
                    raise msgspec.ValidationError("its time is no number")
                request = _shifted(request, self._now())
        except (msgspec.MsgspecError, UnicodeDecodeError) as error:
            done(None, InvalidArgument(f"{self._backend.view.me} cannot read the commands: {error}"))
            return
        call = self._call(message.shard, request, deadline, done, None)
        call.is_forwarded = True
        self._router.dispatch(call)

    def _call(
        self, shard: ShardId, request: Parcel | Cancel, deadline: float, done: Done, key: bytes | None
    ) -> Call:
        consistency = "linearizable" if request.identity is None else None
        return Call(
            shard,
            request,
            deadline,
            done,
            key,
            consistency=consistency,
            identified=True,
            shortcut=self._shortcut,
        )

    def _message(
        self, number: int, shard: ShardId, request: Parcel | Cancel, timeout_ms: int
    ) -> peer.ForwardRedis:
        if isinstance(request, Parcel):
            request = _shifted(request, -self._now())
        return peer.ForwardRedis(number, shard, pack(request), timeout_ms)

    def _at_leader(self, replica: Replica, call: Call, clock_ms: int) -> None:
        if not call.is_write:
            read(self._backend, replica, call)
            return
        shard = replica.shard
        if shard in self._leaders:
            self._leaders[shard].check_term()
        if shard not in self._leaders:
            self._leaders[shard] = Leader(
                self._backend, replica, self._scripts, partial(self._leaders.pop, shard)
            )
        self._leaders[shard].take(call)


def _shifted(parcel: Parcel, by_s: float) -> Parcel:
    """Nodes share no clock, so the times in a message are relative to its sending."""
    held_until_s = parcel.held_until_s + by_s if parcel.may_wait else 0.0
    return msgspec.structs.replace(parcel, began_s=parcel.began_s + by_s, held_until_s=held_until_s)


def _resent(request: Parcel | Cancel) -> Parcel | Cancel:
    """Marks the parcel itself, because every later copy needs the mark too."""
    if isinstance(request, Parcel):
        request.is_resent = True
    return request
