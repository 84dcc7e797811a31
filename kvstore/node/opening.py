"""Opens a node's log and its replicas: those that the log lists at the start, and later each new one."""

from collections.abc import Callable
from functools import partial

from kvstore.base.config import Config
from kvstore.errors import Corrupt, Fatal
from kvstore.files import Files, join
from kvstore.node.boot.identity import DataDirectory, DirectoryIdentity
from kvstore.node.disk.tablets import OpenedReplica, Tablets, is_unused
from kvstore.node.repair.doubts import forget_doubts_if_outdated
from kvstore.node.repair.quarantine import Quarantine
from kvstore.node.replication.host import Host
from kvstore.node.replication.replica import Replica
from kvstore.node.replication.routing.router import Router
from kvstore.node.replication.shard_clocks import ShardClocks
from kvstore.node.settings_of import (
    raft_settings,
    replica_limits,
    wal_settings,
)
from kvstore.node.splits.children import MAY_BE_LOST, ChildCreator
from kvstore.node.splits.sealed_count import SealedCount
from kvstore.node.telemetry.raft_trace import Observe
from kvstore.store.engine.interface import Engine
from kvstore.store.machine import Machine
from kvstore.types import (
    Incarnation,
    ReplicaId,
    ShardId,
    incarnation_of,
)
from kvstore.wal import Key, Recovered, RecoveredReplica, Wal
from kvstore.wire.boot_messages import ShardPlan


def open_log(
    files: Files, directory: DataDirectory, tablets: Tablets, config: Config
) -> tuple[Wal, Recovered]:
    path, identity, settings = join(directory.path, "wal"), directory.identity, wal_settings(config)

    def check(recovered: Recovered) -> None:
        tablets.check(recovered, is_member=identity.is_member)
        forget_doubts_if_outdated(files, directory.path, recovered)

    wal, recovered = Wal.open(files, path, settings, identity.directory, check)
    named = recovered.replicas.values()
    if named and not identity.is_member and all(map(is_unused, named)):
        # These replicas are left from an interrupted founding. The next founding may give them other
        # voters, and keeping the old voters could then result in two leaders.
        wal.close()
        files.remove_tree(path)
        wal, recovered = Wal.open(files, path, settings, identity.directory, check)
    return wal, recovered


class Opening:
    """`machine` builds the state machine of a tablet. `on_add` is called with each replica once it is
    hosted, and whether its tablet is a copy. `on_seal` is called with each sealed shard."""

    def __init__(
        self,
        host: Host,
        router: Router,
        config: Config,
        recovered: Recovered,
        tablets: Tablets,
        quarantine: Quarantine,
        clocks: ShardClocks,
        sealed_count: SealedCount,
        machine: Callable[[Engine], Machine],
        observe: Observe,
        on_add: Callable[[Replica, bool], None],
        on_seal: Callable[[ShardId], None],
    ) -> None:
        self._host = host
        self._router = router
        self._config = config
        self.recovered = recovered
        """What the log held at the start. It is emptied once the replicas are hosted."""
        self._tablets = tablets
        self._quarantine = quarantine
        self._clocks = clocks
        self._sealed_count = sealed_count
        self._machine = machine
        self._observe = observe
        self._on_add = on_add
        self._on_seal = on_seal
        self.is_done = False
        """True once the node has opened and hosts the replicas that its log lists."""
        self.done_at = 0.0
        self.first_replicas: set[tuple[ShardId, ReplicaId]] = set()
        """The replicas that the node had at its start. Only these can delay its readiness."""

    def create_planned(self, identity: DirectoryIdentity, go_on: Callable[[], None]) -> None:
        """Write the replicas' creation records to the log before the file `identity` says "member". A member
        whose log lacks them has then certainly lost its log, and must not vote again."""
        if not identity.is_member or identity.accepted is None:
            go_on()
            return
        records = self._tablets.planned(identity.accepted.plan, self.recovered)
        for record in records:
            self.recovered.replicas[record.shard, record.incarnation] = RecoveredReplica(created=record)
        self._host.persist(records, then=go_on)

    def host_all(
        self, plan: tuple[ShardPlan, ...], child_creator: ChildCreator, on_open: Callable[[], None]
    ) -> None:
        """Open the replicas that the log lists, and quarantine those that are damaged or missing.
        `on_open` is called before they begin to work, and not at all if the node must stop."""
        recovered = self.recovered
        missing = [(each.shard, each.incarnation) for each in self._tablets.planned(plan, recovered)]
        opened = self._open_all(recovered)
        if opened is None:
            return
        self.is_done = True
        self.done_at = self._host.runtime.now()
        on_open()
        self._tablets.remove_debris(recovered, missing)
        for key in missing:
            self._quarantine.mark(*key, "the log has no trace of this replica")
        self._host.downtime.restore(recovered.clock_pairs)
        for each in opened:
            self._add(each)
        self.first_replicas = {(shard, each.me) for shard, each in self._host.replicas.items()}
        if recovered.has_lost_track and not child_creator.load_maybe_split():
            for key in sorted({*self._tablets.untracked(recovered)} - {*missing}):
                self._quarantine.mark(*key, MAY_BE_LOST)
            child_creator.mark_maybe_split(self._host.replicas.values())
        self._clocks.restore(recovered.clocks)
        self.recovered = Recovered()

    def host_new(
        self, shard: ShardId, incarnation: Incarnation, replica: RecoveredReplica, engine: Engine | None
    ) -> None:
        """Open and host a new replica. Raises the errors of `Tablets.open`."""
        self._sealed_count.learn_from_children([shard])
        self._add(self._open(shard, incarnation, replica, engine))

    def _open_all(self, recovered: Recovered) -> list[OpenedReplica] | None:
        """Open the live replicas and quarantine the damaged ones. If a replica cannot be opened for any other
        reason, stop the node without quarantining anything, and return None."""
        newest = dict(sorted(recovered.replicas))
        opened: list[OpenedReplica] = []
        damaged: list[Key] = []
        for key, replica in sorted(recovered.replicas.items()):
            if replica.destroyed or replica.quarantined is not None:
                continue
            try:
                if key[1] < newest[key[0]]:
                    raise Corrupt("a later incarnation was made")
                opened.append(self._open(*key, replica))
            except Corrupt as error:
                replica.quarantined = str(error)
                damaged.append(key)
            except Fatal as error:
                for each in opened:
                    each.machine.close()
                self._host.fail(error)
                return None
        for key, replica in sorted(recovered.replicas.items()):
            self._quarantine.know(*key)
            if replica.quarantined is not None:
                take_out = self._quarantine.mark if key in damaged else self._quarantine.hold
                take_out(*key, replica.quarantined, replica)
        return opened

    def _add(self, opened: OpenedReplica) -> None:
        shard, me, core, machine, directory, is_copy = opened
        limits, reroute = replica_limits(self._config), self._router.dispatch
        on_seal = partial(self._on_seal, shard)
        replica = Replica(shard, me, incarnation_of(me), core, machine, directory, limits, reroute, on_seal)
        self._host.downtime.inherit(shard, self._router.shard_map.parent_of(shard))
        self._host.add(replica)
        self._on_add(replica, is_copy)
        if replica.machine.seal is not None:
            on_seal()

    def _open(
        self,
        shard: ShardId,
        incarnation: Incarnation,
        replica: RecoveredReplica,
        engine: Engine | None = None,
    ) -> OpenedReplica:
        settings = raft_settings(self._config)
        return self._tablets.open(
            (shard, incarnation), replica, settings, self._roll, self._machine, self._observe, engine
        )

    def _roll(self, low: int, high: int) -> int:
        return self._host.runtime.rng.randint(low, high)
