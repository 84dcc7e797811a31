"""Runs the Raft groups, routes calls to them, and knows where each shard and its leader are."""

from collections.abc import Callable, Iterator, Sequence

from kvstore.base.runtime.protocols import Transport
from kvstore.node.disk.full_nodes import FullNodes
from kvstore.node.health import Check, warning
from kvstore.node.moves.transfers import Transfers
from kvstore.node.parts.resources import Resources
from kvstore.node.peers.settings import PeerSettings
from kvstore.node.replication.connectivity import Connectivity
from kvstore.node.replication.heartbeats import NodeHeartbeats
from kvstore.node.replication.host import Host, HostHooks
from kvstore.node.replication.link_checks import check_links
from kvstore.node.replication.routing.router import Router
from kvstore.node.replication.shard_clocks import ShardClocks
from kvstore.node.replication.shard_facts import ShardFacts
from kvstore.node.replication.state_hashes import StateHashes
from kvstore.node.replication.status import Status
from kvstore.node.settings_of import host_settings, requests_bytes_max, waiting_bytes_max
from kvstore.node.splits.routes import ShardRoutes
from kvstore.node.splits.sealed_count import SealedCount
from kvstore.placement import ShardMap
from kvstore.types import NodeId, ShardId
from kvstore.wire import peer


class Replication:
    """`complete_status` and `require_level` are for `Status`."""

    def __init__(
        self,
        resources: Resources,
        transport: Transport,
        *,
        complete_status: Callable[[peer.StatusReply], peer.StatusReply],
        require_level: Callable[[int, Callable[[], None]], None],
    ) -> None:
        me, config, runtime, process = resources.me, resources.config, resources.runtime, resources.process
        self._cluster_map = resources.cluster_map
        self.peer_settings = PeerSettings(resources.file_config, me)
        self.host = host = Host(
            me,
            (),
            runtime,
            transport,
            resources.wal,
            host_settings(config),
            process.on_fatal,
            resources.features,
            self.peer_settings.vouched,
        )

        self.clocks = ShardClocks(runtime.now, host.replicas, host.persist, host.downtime)
        self.state_hashes = StateHashes(host.replicas)
        self.heartbeats: NodeHeartbeats = NodeHeartbeats(
            host, self.clocks, self.state_hashes, lambda: self.shard_facts.to_send()
        )

        self.router = router = Router(
            host,
            self.clocks,
            ShardMap(config.shards),
            config.limits.waiting_reads_max,
            waiting_bytes_max(config),
            requests_bytes_max(config),
            self.heartbeats.silence_s,
        )
        self.routes = ShardRoutes(router, resources.cluster_map)
        self.sealed_count = SealedCount(host, router)
        self.shard_facts: ShardFacts = ShardFacts(
            host, router, lambda: resources.directory.identity.is_member
        )

        self.full_nodes = FullNodes(host, router)
        self.transfers = Transfers(host, router, self.full_nodes)

        self.status = Status(
            host,
            router,
            self.heartbeats,
            down_s=config.timeouts.election_ms_max / 1000,
            complete=complete_status,
            measures=process.measures,
            require_level=require_level,
        )
        self.connectivity = Connectivity(host, router, self.status)

    def start(self, hooks: HostHooks) -> None:
        self.host.start(hooks)

    def tick(self) -> None:
        check_links(self.host, self.heartbeats)
        self.router.sweep()
        self.clocks.sweep()

    def stop(self) -> None:
        self.host.stop()

    def checks(self) -> Iterator[Check]:
        if broken := self.connectivity.lastingly_broken():
            yield warning("links", f"no working link with {', '.join(broken)}")

    def desired_nodes(self, shard: ShardId) -> Sequence[NodeId] | None:
        return self._cluster_map.desired_nodes(shard, self.router.shard_map)
