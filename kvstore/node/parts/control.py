"""The control plane: the cluster's users, nodes, placement and feature level, all in the meta shard."""

from collections.abc import Callable, Iterator

from kvstore.base.config.exposure import needs_authentication
from kvstore.base.encoding.cluster_status import TroubleCode
from kvstore.node.backup.change_readers import ChangeReaders
from kvstore.node.health import Check, warning
from kvstore.node.majority_loss.copies import Copies
from kvstore.node.majority_loss.steps import Recovery
from kvstore.node.meta import old_site
from kvstore.node.meta.access import Access
from kvstore.node.meta.balancer import Balancer
from kvstore.node.meta.membership import Membership
from kvstore.node.meta.milestones import Milestones
from kvstore.node.meta.records import MetaRecords
from kvstore.node.meta.removals import Removals
from kvstore.node.meta.resizing import Resizing
from kvstore.node.meta.splitter import Splitter
from kvstore.node.meta.upgrade import Upgrade
from kvstore.node.parts.disk import Disk
from kvstore.node.parts.replicas import Replicas
from kvstore.node.parts.replication import Replication
from kvstore.node.parts.resources import Resources
from kvstore.node.telemetry.surveys import PeerSurvey
from kvstore.rules.access.directory import ON
from kvstore.store.results import read_only_error
from kvstore.wire.audit_messages import AuditReply, AuditRequest


class Control:
    def __init__(
        self, resources: Resources, replication: Replication, replicas: Replicas, disk: Disk
    ) -> None:
        host, router, status = replication.host, replication.router, replication.status
        runtime, cluster_map, placement = resources.runtime, resources.cluster_map, resources.config.placement
        self._host = host
        self._cluster_map = cluster_map
        self._directory = resources.directory
        self._splits = replicas.splits
        self.records = records = MetaRecords(router, runtime)
        self.change_readers = ChangeReaders(host, records, cluster_map)
        self._milestones = Milestones(host, records, cluster_map)

        # Users.
        written = resources.file_config
        self.access = Access(
            router,
            runtime,
            records,
            cluster_map,
            self._founding_admin,
            required_by=host.me if needs_authentication(written, written.node(host.me)) else None,
            is_founded_closed=bool(written.admin_token_hash),
        )
        self.audit_survey = PeerSurvey(
            host, AuditRequest, AuditReply, lambda asked: self.access.audit.report(asked, host.me)
        )

        # Nodes.
        self.membership = Membership(cluster_map, host, router, records, status)
        self._removals = Removals(cluster_map, host, router, records, status)
        self.upgrade = Upgrade(cluster_map, host, records, status, resources.directory)

        # Shards.
        self.resizing = Resizing(cluster_map, host, router, records, status, placement)
        self.splitter = Splitter(cluster_map, router, records, runtime)
        self.balancer = Balancer(
            cluster_map,
            host,
            status,
            records,
            router,
            self.splitter,
            replication.transfers.ask,
            replicas.rebuilds.ask,
            placement,
        )

        # The loss of a majority.
        copies = Copies(
            host,
            router,
            cluster_map,
            resources.tablets,
            replicas.hosting,
            replicas.writer,
            replicas.aside,
            replicas.child_creator.lacks_child,
            lambda: disk.maintenance.free_bytes,
        )
        self.recovery = Recovery(
            cluster_map,
            host,
            router,
            records,
            copies,
            lambda: replicas.opening.done_at,
            replicas.rejoining.await_none_of,
        )

    def start(self, level: int) -> None:
        """Call this once the node hosts its replicas, with the feature level that it has saved."""
        self.upgrade.start(level)
        self._removals.start()
        self.balancer.start()

    def tick(self) -> None:
        self._milestones.tick()

    def stop(self) -> None:
        self.access.audit.close()

    def checks(self) -> Iterator[Check]:
        yield self._placement()
        yield warning("strangers", self._strangers())
        if successor := self._cluster_map.successor.name:
            yield Check(old_site.SWITCHED_AWAY, False, old_site.refusal(successor).detail)
        elif target := self._switches_to():
            yield warning("switchover", read_only_error(target).detail)

    def require_level(self, level: int, go_on: Callable[[], None]) -> None:
        """Call `go_on` once the data directory is closed to releases below the feature level."""
        if level > self._directory.identity.min_level:
            self.upgrade.raise_min_level(level, go_on)
        else:
            go_on()

    def _founding_admin(self) -> str | None:
        identity = self._directory.identity
        return identity.accepted.admin_token_hash if identity.is_member and identity.accepted else None

    def _placement(self) -> Check:
        uncopied = self._splits.problems()
        codes = [TroubleCode.COPY_FAILED] if uncopied else []
        if self.balancer.reports_stalled_splits():
            codes.append(TroubleCode.SPLITS_STALLED)
        return warning("placement", "; ".join(filter(None, (self.balancer.waits_for(), *uncopied))), *codes)

    def _strangers(self) -> str:
        """Warn if authentication is on but the peer port is open to anyone, which would bypass it. Also
        warn if it is not on, although this node needs it."""
        if self.access.is_known and self.access.mode != self.access.directory.mode:
            return (
                "authentication is not on, but this node listens beyond loopback without `insecure`, so it "
                "demands credentials and would not start again: run `kvctl auth enable`"
            )
        me = self._cluster_map.nodes.get(self._host.me)
        if self.access.directory.mode != ON or me is None or me.guards_peers:
            return ""
        return "any other machine can impersonate a node here: set `tls: peer` without allow_plain"

    def _switches_to(self) -> str:
        """If a switchover has closed a replica of this node to writes, return the cluster that takes over,
        and otherwise "". The node stays ready, because the mirror must still reach it through a load
        balancer."""
        machines = (replica.machine for replica in self._host.replicas.values())
        return max((each.barrier.target for each in machines if each.seal is None), default="")
