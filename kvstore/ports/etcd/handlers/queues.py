"""The methods of etcd's Lock and Election services."""

from kvstore.base.runtime.promises import Promise
from kvstore.ports.etcd.api.messages import Message, pb
from kvstore.ports.etcd.api.methods import Handlers
from kvstore.ports.etcd.api.status import UNKNOWN, Status
from kvstore.ports.etcd.call import EtcdCall
from kvstore.ports.etcd.handlers.kv import key_value
from kvstore.ports.etcd.service.queues import Place
from kvstore.store.etcd.space import KeyValue
from kvstore.store.etcd.tree import Delete

handlers = Handlers()


@handlers.add("Lock")
async def lock(call: EtcdCall, request: Message) -> Message:
    queues = call.service.queues
    revision, place = await queues.acquire(call, request.name, request.lease, b"", call.closed())
    if place is None:
        raise Status(UNKNOWN, "mutex: session is expired")
    return pb.LockResponse(header=call.header(revision), key=place.key)


@handlers.add("Unlock")
async def unlock(call: EtcdCall, request: Message) -> Message:
    ran = await call.service.keys.run(call, Delete(request.key))
    return pb.UnlockResponse(header=call.header(ran.revision))


@handlers.add("Campaign")
async def campaign(call: EtcdCall, request: Message) -> Message:
    queues = call.service.queues
    revision, place = await queues.acquire(call, request.name, request.lease, request.value, call.closed())
    if place is None:
        raise Status(UNKNOWN, "election: not leader")
    leader = pb.LeaderKey(name=request.name, key=place.key, rev=place.create_revision, lease=place.lease)
    return pb.CampaignResponse(header=call.header(revision), leader=leader)


@handlers.add("Proclaim")
async def proclaim(call: EtcdCall, request: Message) -> Message:
    revision = await call.service.queues.proclaim(call, _place(request), request.value)
    if revision is None:
        raise Status(UNKNOWN, "election: not leader")
    return pb.ProclaimResponse(header=call.header(revision))


@handlers.add("Resign")
async def resign(call: EtcdCall, request: Message) -> Message:
    return pb.ResignResponse(header=call.header(await call.service.queues.resign(call, _place(request))))


@handlers.add("Leader")
async def leader(call: EtcdCall, request: Message) -> Message:
    revision, first = await call.service.queues.first(call, request.name)
    if first is None:
        raise Status(UNKNOWN, "election: no leader")
    return _leader(call, revision, first)


@handlers.add("Observe")
async def observe(call: EtcdCall, request: Message) -> None:
    def tell(revision: int, first: KeyValue) -> Promise[None]:
        drained: Promise[None] = Promise()
        call.send(_leader(call, revision, first))
        call.on_drain(lambda: drained.resolve(None))
        return drained

    call.end_without_leader()
    await call.service.queues.observe(call, request.name, tell, call.closed())


def _place(request: Message) -> Place:
    if not request.HasField("leader"):
        raise Status(UNKNOWN, '"leader" field must be provided')
    return Place(request.leader.key, request.leader.rev, request.leader.lease)


def _leader(call: EtcdCall, revision: int, first: KeyValue) -> Message:
    return pb.LeaderResponse(header=call.header(revision), kv=key_value(*first.as_list()))
