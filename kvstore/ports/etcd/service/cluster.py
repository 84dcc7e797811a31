"""The cluster as etcd's clients see it: its members, the state of their shard, and alarms."""

from typing import Final, NamedTuple

from kvstore.node.features import NODE_PREFIX
from kvstore.node.meta.access import Credentials
from kvstore.node.meta.cluster_map import DEAD, REMOVED, NodeRecord, decode_node
from kvstore.ports.etcd.service.space import Space
from kvstore.reserved import prefix_end
from kvstore.rules.access.caller import UNRESTRICTED
from kvstore.rules.access.grants import ADMIN
from kvstore.service.backend import Backend
from kvstore.service.context import Context
from kvstore.store.kv.queries import Scan
from kvstore.types import META_SHARD, NodeId, is_extra, machine_of

_ALARMS: Final = {"disk_space": "NOSPACE", "state_hash": "CORRUPT"}
"""The health checks whose warnings are alarms in etcd."""


class Member(NamedTuple):
    node: NodeId
    url: str
    peer: str


class ShardState(NamedTuple):
    revision: int
    leader: NodeId | None
    applied: int
    byte_count: int
    """The size of the whole shard, which may hold other keys too."""


class Cluster:
    def __init__(self, backend: Backend, space: Space) -> None:
        self._backend = backend
        self._view = backend.view
        self._space = space

    async def metrics(self, credentials: Credentials) -> bytes:
        """Returns the node's metrics. The caller needs the same permission as for the metrics on the HTTP
        port."""
        caller = await self._backend.access.authenticate(credentials)
        if caller is not UNRESTRICTED:
            self._backend.guard.admit(caller)
        caller.use("metrics")
        return await self._backend.exposition()

    async def members(self, context: Context, *, is_linearizable: bool = False) -> list[Member]:
        """The machines that have the etcd port. As in etcd this needs no credentials, because Patroni asks
        for the members before it authenticates."""
        config, me = self._backend.config, machine_of(self._view.me)
        records = await self._read_records(context) if is_linearizable else self._view.node_records()
        # A node announces its port a moment after it has opened it.
        own = next((node.etcd for node in config.nodes if node.id == me), None)
        # While TLS is being switched on, an address that fails is better than a password in plain text.
        scheme = "http" if config.tls.client is None else "https"
        return [
            Member(node, f"{scheme}://{address}", record.peer)
            for node, record in sorted(records.items())
            if not is_extra(node)
            if record.state not in (DEAD, REMOVED) and (address := (node == me and own) or record.etcd)
        ]

    async def shard_state(self, context: Context) -> ShardState:
        """Needs no quorum, so that a node can report that it has no leader."""
        self._backend.guard.require_user(context)
        state = await self._space.state(context.deadline, "stale")
        shard = self._space.shard
        # A machine may run a node on each core. All of them must report the same leader, but at most one has
        # a replica of the shard, so they ask for the leader.
        has_cores = self._backend.config.is_supervised
        leader = await self._view.ask_for_leader(shard) if has_cores else self._view.leader_of(shard)
        revision = max(state.revision, self._space.shown_revision)
        return ShardState(revision, leader, *await self._view.extent_of(shard))

    async def alarms(self, context: Context) -> list[str]:
        """Returns this machine's alarms by etcd's names. An alarm clears itself when its cause is gone."""
        self._backend.guard.require_user(context)
        if self._backend.config.is_supervised:
            names = {each.name for each in await self._view.machine_troubles()}
            return [alarm for name, alarm in _ALARMS.items() if name in names]
        checks = self._view.readiness()
        return [_ALARMS[check.name] for check in checks if check.is_warning and check.name in _ALARMS]

    def defragment(self, context: Context) -> None:
        """Tablets give their free space back by themselves, so only the grant is checked."""
        context.caller.use(ADMIN)

    async def _read_records(self, context: Context) -> dict[NodeId, NodeRecord]:
        query = Scan(NODE_PREFIX, prefix_end(NODE_PREFIX), {})
        answer = await self._backend.router.read(META_SHARD, query, "linearizable", context.deadline)
        rows = answer.value.rows
        return {NodeId(row.key[len(NODE_PREFIX) :].decode()): decode_node(row.value or b"") for row in rows}
