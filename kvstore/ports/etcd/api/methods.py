"""The methods of etcd's API, and how a module declares their handlers.

| kind | handler |
|---|---|
| unary | `async def (call, request)` returns the response. A cheaper plain `def` calls `call.reply` |
| streamed answers | `async def (call, request)` calls `call.send` |
| streamed both ways | `async def (call)` also awaits `call.receive` |

A plain `def` may also return a coroutine, for the requests that need one.
A stream ends when its handler returns. What a handler raises becomes the call's status (`status.py`).
"""

from collections.abc import Callable
from typing import Any, Final, NamedTuple

from kvstore.ports.etcd.api.messages import pb

VERSION: Final = "3.5.24"
"""The version of etcd that the port reports. Clients choose by it which features to use, and kubeadm 1.34
refuses an earlier one."""


class Method(NamedTuple):
    name: str
    grpc_path: str
    json_paths: tuple[str, ...]
    request: Any
    response: Any
    """The classes of the messages."""
    streams_requests: bool
    streams_responses: bool
    is_open_ended: bool
    """True if a call may last for as long as the client likes, as a watch or a lock request does."""
    audit: str
    """For an administrative or bulk-destructive method, the name of the action in the audit log (see
    `EtcdCall.begin_act`)."""


def _method(
    full_name: str,
    *paths: str,
    messages: str = "",
    takes: str = "",
    streams: str = "",
    waits: bool = False,
    audit: str = "",
) -> Method:
    """Declare a method. Its messages are called `<name>Request` and `<name>Response`, after the method.
    `messages` replaces `<name>` in both, and `takes` replaces it only in the request."""
    name = full_name.partition("/")[2]
    request = getattr(pb, f"{takes or messages or name}Request")
    response = getattr(pb, f"{messages or name}Response")
    json_paths = tuple(f"/v3/{path}" for path in paths)
    is_stream = bool(streams)
    return Method(
        name,
        f"/{full_name}",
        json_paths,
        request,
        response,
        streams == "both",
        is_stream,
        is_stream or waits,
        audit,
    )


METHODS: Final = {
    method.name: method
    for method in (
        _method("etcdserverpb.KV/Range", "kv/range"),
        _method("etcdserverpb.KV/RangeStream", takes="Range", streams="responses"),
        _method("etcdserverpb.KV/Put", "kv/put"),
        _method("etcdserverpb.KV/DeleteRange", "kv/deleterange", audit="etcd delete range"),
        _method("etcdserverpb.KV/Txn", "kv/txn", audit="etcd delete range"),
        _method("etcdserverpb.KV/Compact", "kv/compaction", messages="Compaction", audit="etcd compact"),
        _method("etcdserverpb.Watch/Watch", "watch", streams="both"),
        _method("etcdserverpb.Lease/LeaseGrant", "lease/grant"),
        _method("etcdserverpb.Lease/LeaseRevoke", "lease/revoke", "kv/lease/revoke"),
        _method("etcdserverpb.Lease/LeaseKeepAlive", "lease/keepalive", streams="both"),
        _method("etcdserverpb.Lease/LeaseTimeToLive", "lease/timetolive", "kv/lease/timetolive"),
        _method("etcdserverpb.Lease/LeaseLeases", "lease/leases", "kv/lease/leases"),
        _method("etcdserverpb.Cluster/MemberList", "cluster/member/list"),
        _method("etcdserverpb.Maintenance/Status", "maintenance/status"),
        _method("etcdserverpb.Maintenance/Alarm", "maintenance/alarm"),
        _method("etcdserverpb.Maintenance/Defragment", "maintenance/defragment", audit="etcd defragment"),
        _method("etcdserverpb.Auth/Authenticate", "auth/authenticate"),
        _method("etcdserverpb.Auth/AuthStatus", "auth/status"),
        _method("v3lockpb.Lock/Lock", "lock/lock", waits=True),
        _method("v3lockpb.Lock/Unlock", "lock/unlock"),
        _method("v3electionpb.Election/Campaign", "election/campaign", waits=True),
        _method("v3electionpb.Election/Proclaim", "election/proclaim"),
        _method("v3electionpb.Election/Leader", "election/leader"),
        _method("v3electionpb.Election/Observe", "election/observe", messages="Leader", streams="responses"),
        _method("v3electionpb.Election/Resign", "election/resign"),
        _method("grpc.health.v1.Health/Check", messages="HealthCheck"),
    )
}


class Handler(NamedTuple):
    run: Callable[..., Any]
    is_public: bool
    """The method needs no credentials, also while authentication is on."""


class Handlers(dict[str, Handler]):
    """The handlers of one module, by the name of their method. `dispatch.py` lists the modules."""

    def add[F: Callable[..., Any]](self, name: str, *, is_public: bool = False) -> Callable[[F], F]:
        assert name in METHODS, f"there is no method {name}"

        def register(run: F) -> F:
            self[name] = Handler(run, is_public)
            return run

        return register
