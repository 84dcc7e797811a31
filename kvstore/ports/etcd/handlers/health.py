"""Whether this node can serve etcd's clients, for gRPC's standard health check and for `GET /health`."""

from __future__ import annotations

from kvstore import levels
from kvstore.ports.etcd.api.messages import Message, ServingStatus, pb
from kvstore.ports.etcd.api.methods import Handlers
from kvstore.ports.etcd.api.status import NOT_FOUND, Status
from kvstore.ports.etcd.call import EtcdCall
from kvstore.service.backend import Backend

handlers = Handlers()


@handlers.add("Check", is_public=True)
def check(call: EtcdCall, request: Message) -> None:
    if request.service:
        raise Status(NOT_FOUND, "unknown service")
    is_ready = not problems_of(call.service.backend)
    call.reply(pb.HealthCheckResponse(status=ServingStatus["SERVING" if is_ready else "NOT_SERVING"]))


def problems_of(backend: Backend) -> list[str]:
    """Return the failed checks, by name only, because health checks need no credentials."""
    problems = [f"the check {each.name!r} fails" for each in backend.view.readiness() if not each.is_ok]
    return [*problems, *filter(None, [level_problem(backend)])]


def level_problem(backend: Backend) -> str | None:
    level = backend.view.feature_level()
    if level >= levels.ETCD:
        return None
    return f"the etcd port needs feature level {levels.ETCD}, and the cluster has {level}: {levels.ADVICE}"
