"""gRPC's standard health check."""

from __future__ import annotations

from kvstore.ports.etcd.call import Call
from kvstore.ports.etcd.messages import Message, ServingStatus, pb
from kvstore.ports.etcd.methods import Handlers
from kvstore.ports.etcd.status import NOT_FOUND, Status

handlers = Handlers()


@handlers.add("Check", is_public=True)
def check(call: Call, request: Message) -> None:
    if request.service:
        raise Status(NOT_FOUND, "unknown service")
    is_ready = all(each.is_ok for each in call.service.backend.view.readiness())
    call.reply(pb.HealthCheckResponse(status=ServingStatus["SERVING" if is_ready else "NOT_SERVING"]))
