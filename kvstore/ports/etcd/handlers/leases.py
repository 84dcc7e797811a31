"""The methods of etcd's Lease service."""

from __future__ import annotations

from collections import deque
from typing import Final

from kvstore.base.runtime.promises import Promise, spawn
from kvstore.ports.etcd.api.messages import Message, pb
from kvstore.ports.etcd.api.methods import Handlers
from kvstore.ports.etcd.call import EtcdCall

handlers = Handlers()

RENEWALS_MAX: Final = 32
"""One stream may have this many keepalives in flight, so that they can share log entries."""


@handlers.add("LeaseGrant")
async def grant(call: EtcdCall, request: Message) -> Message:
    lease = await call.service.leases.grant(call, request.TTL, request.ID)
    return pb.LeaseGrantResponse(header=call.header(lease.revision), ID=lease.number, TTL=lease.ttl_s)


@handlers.add("LeaseRevoke")
async def revoke(call: EtcdCall, request: Message) -> Message:
    return pb.LeaseRevokeResponse(header=call.header(await call.service.leases.revoke(call, request.ID)))


@handlers.add("LeaseTimeToLive")
async def time_to_live(call: EtcdCall, request: Message) -> Message:
    revision, ttl_s, remaining_s, keys = await call.service.leases.get(
        call, request.ID, with_keys=request.keys
    )
    return pb.LeaseTimeToLiveResponse(
        header=call.header(revision), ID=request.ID, TTL=remaining_s, grantedTTL=ttl_s, keys=keys
    )


@handlers.add("LeaseLeases")
async def leases(call: EtcdCall, request: Message) -> Message:
    revision, numbers = await call.service.leases.numbers(call)
    return pb.LeaseLeasesResponse(header=call.header(revision), leases=[{"ID": each} for each in numbers])


@handlers.add("LeaseKeepAlive")
async def keep_alive(call: EtcdCall) -> None:
    call.end_without_leader()
    answers: deque[Promise[None]] = deque()
    while (request := await call.receive()) is not None:
        answers.append(spawn(_renew(call, request.ID, answers[-1] if answers else None)))
        if len(answers) == RENEWALS_MAX:
            await answers.popleft()
    if answers:
        await answers[-1]


async def _renew(call: EtcdCall, number: int, previous: Promise[None] | None) -> None:
    """Renews at once, but answers only after the `previous` answer."""
    renewal = spawn(call.service.leases.keep_alive(call, number))
    if previous is not None:
        await previous
    try:
        lease = await renewal
    except Exception as error:  # noqa: BLE001 - becomes the call's status
        call.fail(error)
    else:
        call.send(pb.LeaseKeepAliveResponse(header=call.header(lease.revision), ID=number, TTL=lease.ttl_s))
