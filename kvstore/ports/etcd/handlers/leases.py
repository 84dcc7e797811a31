"""The methods of etcd's Lease service."""

from itertools import islice
from typing import Final

from kvstore.errors import Denied
from kvstore.ports.etcd.api.messages import Message, pb
from kvstore.ports.etcd.api.methods import Handlers
from kvstore.ports.etcd.call import EtcdCall

handlers = Handlers()

RENEWALS_MAX: Final = 1000
"""The most keepalives of one stream that are renewed together."""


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
    while (first := await call.receive()) is not None:
        # The keepalives that have arrived during one batch form the next.
        requests = (first, *islice(iter(call.channel.take, None), RENEWALS_MAX - 1))
        for lease in await call.service.leases.keep_alive(call, [each.ID for each in requests]):
            if isinstance(lease, Denied):
                raise lease
            call.send(
                pb.LeaseKeepAliveResponse(
                    header=call.header(lease.revision), ID=lease.number, TTL=lease.ttl_s
                )
            )
