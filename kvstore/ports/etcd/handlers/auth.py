"""Authenticate and AuthStatus."""

from kvstore.ports.etcd.api.messages import Message, pb
from kvstore.ports.etcd.api.methods import Handlers
from kvstore.ports.etcd.call import EtcdCall

handlers = Handlers()


@handlers.add("Authenticate", is_public=True)
async def authenticate(call: EtcdCall, request: Message) -> Message:
    token = await call.service.logins.authenticate(call, request.name, request.password)
    return pb.AuthenticateResponse(header=call.header(0), token=token)


@handlers.add("AuthStatus", is_public=True)
async def auth_status(call: EtcdCall, request: Message) -> Message:
    is_required = await call.service.logins.is_required()
    return pb.AuthStatusResponse(header=call.header(0), enabled=is_required)
