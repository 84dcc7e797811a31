"""What probes, monitoring systems and clients ask a node: health, metrics, limits and the routing table."""

from typing import Any, Final, NamedTuple, Required, TypedDict, cast

import msgspec

from kvstore import __version__
from kvstore.base.encoding.cluster_status import StandbyRow
from kvstore.errors import NotReady
from kvstore.node.health import Check
from kvstore.placement import hash_tag, token_of
from kvstore.rules.access.grants import ADMIN
from kvstore.service.backend import Backend
from kvstore.service.context import Context
from kvstore.service.view.cluster_state import RouteRow, Routes
from kvstore.store.locks import ops as lock_ops
from kvstore.store.locks.queue import ENTRIES_MAX
from kvstore.types import NodeId

LOCK_LIMITS: Final = {
    "ttl_ms_min": lock_ops.TTL_MS_MIN,
    "ttl_ms_max": lock_ops.TTL_MS_MAX,
    "wait_ms_max": lock_ops.WAIT_MS_MAX,
    "value_bytes_max": lock_ops.VALUE_BYTES_MAX,
    "entries_max": ENTRIES_MAX,
}
"""The limits of locks. They cannot be configured, because all replicas must enforce the same values."""


class CheckRow(TypedDict, total=False):
    name: Required[str]
    ok: bool
    detail: Required[str]


class Health(TypedDict, total=False):
    status: Required[str]
    checks: list[CheckRow]
    warnings: list[CheckRow]


class Info(TypedDict, total=False):
    version: Required[str]
    api: str
    node: str
    cluster: str
    limits: Required[dict[str, Any]]
    sessions: dict[str, float]
    timeouts: dict[str, float]
    locks: dict[str, int]
    engine: str
    shards: int
    replication: int
    standby: StandbyRow


class Diagnostics(TypedDict):
    """`settings` are those in force. `stacks` counts how often each thread was seen at each place in the
    code. Neither holds a key, a value or a secret."""

    node: str
    settings: dict[str, Any]
    stacks: dict[str, int]


class KeyLocation(NamedTuple):
    hash_tag: bytes
    hash_token: int
    shard: RouteRow
    epoch: int
    addresses: dict[NodeId, str]
    """The client address of each node."""


class Monitoring:
    def __init__(self, backend: Backend) -> None:
        self._backend = backend
        self._view = backend.view

    def liveness(self, context: Context, *, is_verbose: bool = False) -> Health:
        return self._health(context, self._view.liveness(), is_verbose)

    def readiness(self, context: Context, *, is_verbose: bool = False) -> Health:
        return self._health(context, self._view.readiness(), is_verbose)

    def _health(self, context: Context, checks: list[Check], is_verbose: bool) -> Health:
        """Summarize the checks. Any caller may see whether they pass, but only `admin` may see the reasons.
        Raises: NotReady, if a check fails."""
        caller, can_authenticate = context.caller, self._backend.access.is_known
        details: dict[str, Any] = {}
        # A node that has not read the users yet shows no details. It does not demand a token either, because
        # the cluster may have no users.
        if is_verbose and can_authenticate:
            caller.use(ADMIN)
            details["checks"] = [
                CheckRow(name=each.name, ok=each.is_ok, detail=each.detail) for each in checks
            ]
            details["warnings"] = [
                CheckRow(name=each.name, detail=each.detail) for each in checks if each.is_warning
            ]
        failed = [check for check in checks if not check.is_ok]
        if not failed:
            return cast(Health, {"status": "ok", **details})
        if not can_authenticate:
            raise NotReady("member: this node is starting and waits for the meta shard", failed=["member"])
        if not (caller.is_observed or caller.rights.is_admin):
            raise NotReady("not ready: an administrator can see the reasons with verbose=1")
        reasons = "; ".join(f"{check.name}: {check.detail or 'failed'}" for check in failed)
        raise NotReady(reasons, failed=[check.name for check in failed], **details)

    async def metrics(self, context: Context) -> bytes:
        """Return the node's metrics in the text format of Prometheus."""
        context.caller.use("metrics")
        return await self._backend.exposition()

    async def diagnostics(self, context: Context) -> Diagnostics:
        context.caller.use(ADMIN)
        settings = msgspec.to_builtins(self._backend.config)
        return Diagnostics(node=self._view.me, settings=settings, stacks=await self._view.stacks())

    def info(self, context: Context) -> Info:
        self._backend.guard.require_user(context)
        config = self._backend.config
        info = Info(
            version=__version__,
            api="v1",
            node=self._view.me,
            cluster=config.cluster,
            limits=msgspec.structs.asdict(config.limits),
            sessions={"window": config.sessions.window, "lifetime_s": config.sessions.lifetime_s},
            timeouts={"request_s": config.timeouts.request_s},
            locks=LOCK_LIMITS,
        )
        return cast(Info, {**info, **self._view.facts()})

    def routes(self, context: Context) -> Routes:
        self._backend.guard.require_user(context)
        return self._view.routes()

    def locate(self, context: Context, key: bytes) -> KeyLocation:
        self._backend.guard.check_key(key)
        context.caller.read(key)
        shard = context.shard = self._backend.router.shard_of(key)
        routes = self._view.routes()
        hint = next(row for row in routes.shards if row.id == shard)
        row = msgspec.structs.replace(hint, leader=self._view.leader_of(shard))
        addresses = {node.id: node.client for node in routes.nodes}
        return KeyLocation(hash_tag(key), token_of(key), row, routes.epoch, addresses)
