"""The methods of etcd that this port lacks, and what to use instead."""

from typing import Final

from kvstore.ports.etcd.api.status import UNIMPLEMENTED, Status

_INSTEAD: Final = (
    ("Cluster/MemberAdd", "cluster/member/add", "use `kvctl node add`"),
    ("Cluster/MemberRemove", "cluster/member/remove", "use `kvctl node rm`"),
    ("Cluster/MemberUpdate", "cluster/member/update", "restart the node with its new addresses"),
    ("Cluster/MemberPromote", "cluster/member/promote", "`kvctl node add` needs no second step"),
    ("Maintenance/Snapshot", "maintenance/snapshot", "use `kvctl backup create`"),
    ("Maintenance/Hash", "maintenance/hash", "replicas compare their hashes themselves; see `kvctl doctor`"),
    ("Maintenance/MoveLeader", "maintenance/transfer-leadership", "use `kvctl shard transfer`"),
    ("Maintenance/Downgrade", "maintenance/downgrade", "see `kvctl cluster upgrade --help`"),
    ("Auth/User", "auth/user/", "use `kvctl user`"),
    ("Auth/Role", "auth/role/", "use `kvctl role`"),
    ("Auth/AuthEnable", "auth/enable", "use `kvctl auth enable`"),
    ("Auth/AuthDisable", "auth/disable", "use `kvctl auth disable`"),
)
"""Each row has the prefix of a gRPC path, the prefix of a JSON path, and the advice for both."""


def advice_for(path: str) -> str | None:
    """Return what to use instead of an unsupported method, or None if etcd has no such path either."""
    for grpc, json, advice in _INSTEAD:
        if path.startswith(f"/etcdserverpb.{grpc}") or path.startswith(f"/v3/{json}"):
            return advice
    return "use API v3" if path.startswith("/v2/") else None


def refusal(path: str) -> Status:
    advice = advice_for(path)
    return Status(UNIMPLEMENTED, f"kvstore: {path:.200} is not supported" + (f": {advice}" if advice else ""))
