"""MemberList, Status, Alarm and Defragment."""

from kvstore.ports.etcd.api.messages import AlarmAction, AlarmType, Message, pb
from kvstore.ports.etcd.api.methods import VERSION, Handlers
from kvstore.ports.etcd.api.status import UNIMPLEMENTED, Status
from kvstore.ports.etcd.call import EtcdCall

handlers = Handlers()


@handlers.add("MemberList", is_public=True)
async def member_list(call: EtcdCall, request: Message) -> Message:
    members = await call.service.cluster.members(call, is_linearizable=request.linearizable)
    member_id = call.port.headers.member_id
    return pb.MemberListResponse(
        header=call.header(0),
        members=[
            pb.Member(ID=member_id(node), name=node, peerURLs=[f"tcp://{peer}"], clientURLs=[url])
            for node, url, peer in members
        ],
    )


@handlers.add("Status")
async def status(call: EtcdCall, request: Message) -> Message:
    cluster, headers = call.service.cluster, call.port.headers
    shard = await cluster.shard_state(call)
    me = headers.member_id(call.service.backend.view.me)
    errors = [f"memberID:{me} alarm:{alarm} " for alarm in await cluster.alarms(call)]
    size = max(shard.byte_count, 1)  # etcdctl divides by it.
    return pb.StatusResponse(
        header=call.header(shard.revision),
        version=VERSION,
        dbSize=size,
        dbSizeInUse=size,
        leader=0 if shard.leader is None else headers.member_id(shard.leader),
        raftIndex=shard.applied,
        raftAppliedIndex=shard.applied,
        raftTerm=headers.raft_term(),
        errors=["etcdserver: no leader", *errors] if shard.leader is None else errors,
    )


@handlers.add("Alarm")
async def alarm(call: EtcdCall, request: Message) -> Message:
    if request.action != AlarmAction.GET:
        raise Status(
            UNIMPLEMENTED, "kvstore: alarms can only be listed: they end with their cause; see `kvctl doctor`"
        )
    me = call.port.headers.member_id(call.service.backend.view.me)
    alarms = [AlarmType[name] for name in await call.service.cluster.alarms(call)]
    members = [
        pb.AlarmMember(memberID=me, alarm=each) for each in alarms if request.alarm in (AlarmType.NONE, each)
    ]
    return pb.AlarmResponse(header=call.header(0), alarms=members)


@handlers.add("Defragment")
def defragment(call: EtcdCall, request: Message) -> None:
    with call.begin_act():
        call.service.cluster.defragment(call)
    call.reply(pb.DefragmentResponse())
