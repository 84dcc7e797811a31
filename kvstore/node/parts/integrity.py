"""Finds the replicas that are damaged or differ from the others, and has them rebuilt."""

from collections.abc import Callable, Iterator

from kvstore.node.health import Check, warning
from kvstore.node.parts.replicas import Replicas
from kvstore.node.parts.replication import Replication
from kvstore.node.parts.resources import Resources
from kvstore.node.scrub.consistency_checks import ConsistencyChecks
from kvstore.node.scrub.exchange import ScrubExchange
from kvstore.node.scrub.notices import TabletNotices
from kvstore.node.scrub.repair import Repair
from kvstore.node.scrub.scheduler import ComparisonScheduler
from kvstore.node.scrub.scrubber import Scrubber


class Integrity:
    """`room_bytes` returns the disk space that rebuilds may take, if that is known."""

    def __init__(
        self,
        resources: Resources,
        replication: Replication,
        replicas: Replicas,
        *,
        room_bytes: Callable[[], int | None],
    ) -> None:
        host, status, storage = replication.host, replication.status, resources.config.storage
        self._state_hashes = replication.state_hashes
        self._contradictions = replicas.contradictions
        self.scrubber = Scrubber(
            host,
            resources.tablets,
            resources.files,
            resources.directory.path,
            storage.scrub_s,
            replication.router.shard_map,
            replicas.snapshots.sender.drop,
        )
        self.scrubs = ScrubExchange(host, self.scrubber, replicas.writer)
        period_s = storage.scrub_s if storage.scrub_compares else 0
        self.scheduler = ComparisonScheduler(
            host, status, self._state_hashes, self.scrubber, self.scrubs, period_s
        )
        self.consistency_checks = ConsistencyChecks(host, self.scrubs, replicas.moves, status)
        self._notices = TabletNotices(host, replicas.snapshots.receiver.cancel_from)
        self.repair = Repair(
            host,
            status,
            self.consistency_checks,
            room_bytes,
            replicas.moves,
            replicas.rebuilds,
            replicas.quarantine,
            replication.desired_nodes,
        )

    def tick(self) -> None:
        self.scheduler.sweep()
        self.scrubber.sweep()
        self._notices.sweep()
        self.repair.sweep()

    def checks(self) -> Iterator[Check]:
        found = (
            *self._contradictions.describe(),
            *self.scrubber.differences(),
            self._state_hashes.findings(),
        )
        differences = filter(None, found)
        yield warning("state_hash", "; ".join(differences), *self.scrubber.difference_codes())
        if damage := self.repair.describe():
            yield warning("damaged_tablets", damage)
        if kept := self.consistency_checks.problems():
            yield warning("voters_kept", "; ".join(kept))
