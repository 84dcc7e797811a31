"""The life of this node's replicas: they are opened, copied, moved, split, quarantined and destroyed."""

from collections.abc import Callable, Iterator
from functools import partial

import msgspec

from kvstore.files import join
from kvstore.node.disk.tablets import is_of_meta_shard
from kvstore.node.features import SERVED_KEY
from kvstore.node.health import PUT_ASIDE, Check, warning
from kvstore.node.majority_loss.superseded import Superseded
from kvstore.node.moves.driver import ChangeCheck, Moves
from kvstore.node.moves.hosting import Hosting
from kvstore.node.moves.orphans import Orphans
from kvstore.node.moves.rebuilds import Rebuilds
from kvstore.node.opening import Opening
from kvstore.node.parts.readiness import ReplicaReadiness
from kvstore.node.parts.replication import Replication
from kvstore.node.parts.resources import Resources
from kvstore.node.repair.aside import Aside
from kvstore.node.repair.doubts import DoubtsFile
from kvstore.node.repair.quarantine import Quarantine
from kvstore.node.repair.writing import TabletWriter
from kvstore.node.replication.replica import Replica
from kvstore.node.rollback.marks import Marks
from kvstore.node.rollback.rejoining import Rejoining
from kvstore.node.settings_of import store_limits
from kvstore.node.snapshots.contradictions import Contradictions
from kvstore.node.snapshots.disputes import DisputedSnapshots
from kvstore.node.snapshots.host import SnapshotHost
from kvstore.node.splits.children import ChildCreator
from kvstore.node.splits.driver import LocalSplits
from kvstore.node.splits.retirement import Retirement
from kvstore.node.telemetry.overflows import Overflows
from kvstore.store.engine.interface import Engine
from kvstore.store.machine import Machine
from kvstore.types import ShardId
from kvstore.wal import Recovered
from kvstore.wire.boot_messages import ShardPlan


class ReplicaHooks(msgspec.Struct, frozen=True, kw_only=True):
    """What `Replicas` tells and asks the parts that are built on it."""

    on_open: Callable[[Replica, bool], None]
    is_spare: Callable[[Replica], bool]
    """Whether another voter keeps a disputed replica's side."""
    join_dispute: Callable[[Replica], None]
    on_suspect: Callable[[Replica], None]
    """Called with a replica whose tablet may be damaged."""
    why_not_change: ChangeCheck
    make_way: Callable[[Replica], bool]
    """Quarantines a replica for its successor if that is safe, and returns whether it did."""
    lacks_room: Callable[[int], str]
    """Says why a new tablet of so many bytes does not fit, or returns ""."""


class Replicas:
    def __init__(
        self, resources: Resources, replication: Replication, recovered: Recovered, hooks: ReplicaHooks
    ) -> None:
        config, runtime, cluster_map = resources.config, resources.runtime, resources.cluster_map
        files, data, tablets = resources.files, resources.directory.path, resources.tablets
        host, router, shard_map = replication.host, replication.router, replication.router.shard_map
        self._resources = resources
        self._host = host
        self._hooks = hooks
        self._sealed_count = replication.sealed_count
        self.overflows = Overflows(runtime.now)

        # Out of service.
        self.quarantine = quarantine = Quarantine(host)
        self.writer = TabletWriter(
            tablets, resources.wal, shard_map, partial(Machine, limits=store_limits(config))
        )
        self.aside = Aside(runtime, files, data, tablets, self.writer)

        # Opening, filling and destroying.
        marks = Marks(host, recovered, files.place(join(data, "wal")), replication.heartbeats.silence_s)
        self.rejoining = Rejoining(host, cluster_map, shard_map, marks, files, data, resources.earlier_word)
        self.opening = Opening(
            host,
            router,
            config,
            recovered,
            tablets,
            quarantine,
            replication.clocks,
            replication.sealed_count,
            self._machine,
            resources.process.observe,
            self._on_open,
            self._on_seal,
        )
        self.readiness = ReplicaReadiness(config, replication, self.opening)
        disputes = DisputedSnapshots(host, self.aside, hooks.is_spare, hooks.join_dispute)
        self.contradictions = Contradictions(runtime, files, tablets, self.aside)
        self.snapshots = SnapshotHost(
            host,
            tablets,
            files,
            config.snapshot,
            self._machine,
            hooks.on_suspect,
            disputes,
            self.contradictions,
            lambda: resources.wal.kept_bytes,
        )
        self.hosting = hosting = Hosting(
            host,
            tablets,
            quarantine,
            self.aside,
            self.opening.host_new,
            self.snapshots.drop,
            router.hear_leader,
            hooks.make_way,
        )
        self.superseded = Superseded(host, hosting, shard_map)

        # Changes of a shard's members.
        answering = partial(replication.heartbeats.reached_within, 5 * config.timeouts.heartbeat_ms / 1000)
        self.moves = Moves(host, replication.desired_nodes, answering, hooks.why_not_change)
        self.orphans = Orphans(host, replication.desired_nodes, self.superseded.on_question)
        self.rebuilds = Rebuilds(host, self.moves, self.orphans)

        # Splits.
        self.child_creator = ChildCreator(
            host, hosting, quarantine, shard_map, DoubtsFile(runtime, files, data)
        )
        retirement = Retirement(host, router, hosting)
        self.splits = LocalSplits(
            host, tablets, hosting, self.child_creator, retirement, cluster_map, shard_map, hooks.lacks_room
        )

    def start(self) -> None:
        self.quarantine.start()
        self.aside.start()
        self.moves.start()
        self.orphans.start()

    def open(self, plan: tuple[ShardPlan, ...], on_open: Callable[[], None]) -> bool:
        """Host the replicas that the log lists (`Opening.host_all`). Return False if the node must stop."""
        self.opening.host_all(plan, self.child_creator, on_open)
        if self.opening.is_done:
            self.hosting.is_open = True
            self._host.schedule_pass()
        return self.opening.is_done

    def tick(self) -> None:
        self.splits.sweep()
        self.snapshots.sweep()

    def close(self) -> None:
        for replica in (*self._host.replicas.values(), *self.quarantine.halted(), *self.hosting.ending()):
            replica.machine.close()
        self.splits.close()

    def checks(self) -> Iterator[Check]:
        yield from self.rejoining.checks()
        yield from self.readiness.checks()
        # Only a warning, because requests for these shards go to other replicas.
        damage = (f"shard {shard}: {why}" for shard, why in self._host.damaged.items())
        yield warning("no_quarantine", "; ".join(damage))
        if room := self.snapshots.lacks_room():
            yield warning("no_room", room)
        if aside := self.aside.describe():
            yield warning(PUT_ASIDE, aside)

    def _machine(self, engine: Engine) -> Machine:
        config = self._resources.config
        return Machine(
            engine,
            store_limits(config),
            self._resources.head_budget,
            expects_restore=config.awaits_restore and not is_of_meta_shard(engine),
            has_served=lambda: SERVED_KEY in self._resources.cluster_map.milestones,
            on_overflow=self.overflows.note,
        )

    def _on_open(self, replica: Replica, is_copy: bool) -> None:
        self.rejoining.adopt(replica)
        self._hooks.on_open(replica, is_copy)

    def _on_seal(self, shard: ShardId) -> None:
        self._sealed_count.on_seal(shard)
        self._host.runtime.call_soon(self.splits.check)
