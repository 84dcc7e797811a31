"""Whether this node's replicas can serve: they know their leaders, have caught up, and are not closed."""

from kvstore.base.config import Config
from kvstore.base.encoding.cluster_status import TroubleCode
from kvstore.node.health import JOIN_S, Check, warning
from kvstore.node.opening import Opening
from kvstore.node.parts.replication import Replication
from kvstore.node.replication.replica import Replica
from kvstore.store.restore.apply import AWAITED, KEPT_CLOSED


class ReplicaReadiness:
    def __init__(self, config: Config, replication: Replication, opening: Opening) -> None:
        self._config = config
        self._host = replication.host
        self._router = replication.router
        self._connectivity = replication.connectivity
        self._opening = opening
        self._has_known_leaders = False

    def checks(self) -> list[Check]:
        return [self._leaders_known(), self._caught_up(), self._restored(), self._expiry()]

    def is_joining(self) -> bool:
        return self._host.runtime.now() - self._opening.done_at < JOIN_S

    def _leaders_known(self) -> Check:
        """Return a check that fails if the node is cut off or none of its replicas knows a leader. During the
        first `JOIN_S`, one leaderless shard makes it fail too. Later that is only a warning, because a shard
        without a majority is unavailable through every node."""
        replicas = self._host.replicas
        leaderless = [replica.shard for replica in replicas.values() if self._lacks_leader(replica)]
        self._has_known_leaders |= not leaderless
        if isolation := self._connectivity.isolation() or self._connectivity.broken_links():
            return Check("leaders_known", False, isolation)
        if not leaderless:
            return Check("leaders_known", True)
        is_ok = any(map(self._router.leader_node, replicas)) and not self.is_joining()
        if self._config.is_supervised and (self._has_known_leaders or not self.is_joining()):
            # On a machine with one node per core, a node may host only one replica. An election in that one
            # shard must not make the whole machine unready.
            is_ok = is_ok or self._connectivity.reaches_a_majority()
        return Check("leaders_known", is_ok, f"no leader known for shards {leaderless}", is_warning=is_ok)

    def _lacks_leader(self, replica: Replica) -> bool:
        """A split is no reason for alarm: a sealed shard loses its leader when it is retired, and its
        children have none until their first election."""
        shard_map = self._router.shard_map
        has_leader = replica.core.leader is not None or self._router.leader_node(replica.shard)
        if has_leader or shard_map.is_sealed(replica.shard):
            return False
        parent = shard_map.parent_of(replica.shard)
        sealed = None if parent is None else self._host.replicas.get(parent)
        return sealed is None or sealed.core.leader is None

    def _caught_up(self) -> Check:
        """After a start, this check fails until each local voter has applied the first commit index that it
        heard. A shard that has long had no leader is ignored, because it may be waiting for the node that an
        operator starts next."""
        now, behind, is_ok = self._host.runtime.now(), [], True
        for shard, replica in self._host.replicas.items():
            lag, core = replica.lag, replica.core
            if self._router.shard_map.is_sealed(shard):
                continue
            if replica.has_applied_all:
                # This replica leads, so it has caught up. `lag` notices that only at the next tick.
                self._opening.first_replicas.discard((shard, replica.me))
            has_leader = now - lag.heard_at < JOIN_S or (core.is_leader and self.is_joining())
            if (
                replica.machine.applied < lag.first_commit
                and (shard, replica.me) in self._opening.first_replicas
            ):
                if has_leader or self.is_joining():
                    behind.append(shard)
                is_ok &= not (has_leader and core.is_voter and replica.damage is None)
            elif lag.is_lagging and has_leader and core.is_voter and not core.is_leader:
                behind.append(shard)
        detail = f"shards {behind} are catching up" if behind else ""
        return Check("caught_up", is_ok, detail, is_warning=is_ok and bool(behind))

    def _expiry(self) -> Check:
        """The other shards serve, and no other node could serve these. So this is only a warning."""
        return warning("expiry", self._host.downtime.delay())

    def _restored(self) -> Check:
        closed = [replica.machine for replica in self._host.replicas.values() if replica.machine.is_closed]
        if any(machine.is_settling for machine in closed):
            detail = "shards are being recovered: `kvctl cluster recover` ends it"
            return Check("restored", False, detail, codes=(TroubleCode.RECOVERING,))
        if any(machine.awaits_restore for machine in closed):
            return Check("restored", False, AWAITED)
        if any(machine.restore_id == KEPT_CLOSED for machine in closed):
            return Check("restored", False, "closed until the next `kvctl backup restore`, or --abort --open")
        return Check("restored", not closed, "a backup is being restored" if closed else "")
