"""The health checks of a node: liveness, readiness, and warnings for operators.

*Not ready* means "send me no requests", so a check fails only if requests would do better at other nodes. A
problem of the whole cluster, such as full disks or a shard without a majority, is only a warning. Otherwise a
load balancer would remove all nodes at once, although they still serve other requests.
"""

from __future__ import annotations

from collections.abc import Callable

import msgspec

from kvstore import phrases
from kvstore.base.config import Config
from kvstore.base.encoding.cluster_status import TroubleCode
from kvstore.node.boot.agreement import Boot
from kvstore.node.cores.extra_nodes import ExtraNodes
from kvstore.node.cores.siblings import Siblings
from kvstore.node.disk.maintenance import Maintenance
from kvstore.node.meta import old_site
from kvstore.node.meta.access import Access
from kvstore.node.meta.balancer import Balancer
from kvstore.node.meta.cluster_map import ClusterMap
from kvstore.node.opening import Opening
from kvstore.node.peers.settings import PeerSettings
from kvstore.node.repair.aside import Aside
from kvstore.node.replication.host import Host
from kvstore.node.replication.replica import Replica
from kvstore.node.replication.routing.router import Router
from kvstore.node.replication.state_hashes import StateHashes
from kvstore.node.replication.status import Status
from kvstore.node.replication.stuck_leaders import LASTING_CHECKS
from kvstore.node.scrub.inspections import Inspections
from kvstore.node.scrub.repair import Repair
from kvstore.node.scrub.scrubber import Scrubber
from kvstore.node.snapshots.host import SnapshotHost
from kvstore.node.splits.driver import LocalSplits
from kvstore.rules.access.directory import ON
from kvstore.store.restore.apply import AWAITED
from kvstore.store.results import read_only_error
from kvstore.types import (
    NodeId,
    machine_of,
)

JOIN_S = 10.0
"""For this long after a start, the node is ready only if all its replicas know a leader, so that a rolling
restart waits for it. A shard that is leaderless for longer no longer makes this node unready."""
OLD_INTENT_S = 3.0
"""The age from which an undecided transaction causes a warning. Resolving a transaction whose coordinator
died takes just over 2 s."""
DETAIL_CHARS_MAX = 500
PUT_ASIDE = "put_aside"
"""The name of the warning that replicas have been set aside for the operator to inspect. The cluster
does not count as degraded because of it."""


class Check(msgspec.Struct, frozen=True):
    name: str
    is_ok: bool
    detail: str = ""
    is_warning: bool = False
    """The check passes, but an operator should read `detail`."""
    codes: tuple[TroubleCode, ...] = ()


class Health:
    def __init__(
        self,
        host: Host,
        config: Config,
        router: Router,
        cluster_map: ClusterMap,
        opening: Opening,
        boot: Boot,
        status: Status,
        siblings: Siblings,
        access: Access,
        peer_settings: PeerSettings,
        maintenance: Maintenance,
        state_hashes: StateHashes,
        scrubber: Scrubber,
        repair: Repair,
        inspections: Inspections,
        snapshots: SnapshotHost,
        balancer: Balancer,
        local_splits: LocalSplits,
        aside: Aside,
        extra_nodes: ExtraNodes,
        certificate_warning: Callable[[], str],
        has_invalid_certificate: Callable[[], bool],
    ) -> None:
        self._host = host
        self._config = config
        self._router = router
        self._cluster_map = cluster_map
        self._opening = opening
        self._boot = boot
        self._status = status
        self._siblings = siblings
        self._access = access
        self._peer_settings = peer_settings
        self._maintenance = maintenance
        self._state_hashes = state_hashes
        self._scrubber = scrubber
        self._repair = repair
        self._inspections = inspections
        self._snapshots = snapshots
        self._balancer = balancer
        self._local_splits = local_splits
        self._aside = aside
        self._extra_nodes = extra_nodes
        self._certificate_warning = certificate_warning
        self._has_invalid_certificate = has_invalid_certificate
        self._has_known_leaders = False
        self.is_leaving = False
        """A clean stop has begun. The node still serves, but reports that it is not ready."""

    def liveness(self) -> list[Check]:
        """Checks for problems that only a restart can fix. A slow disk is not among them: a restart would not
        make it faster, and would take a node out of the cluster."""
        log = self._host.log
        return [
            Check("running", not self._host.is_stopped),
            Check("log", not log.is_dead, "the log has failed" if log.is_dead else ""),
        ]

    def readiness(self) -> list[Check]:
        """Return the readiness checks of the whole machine, whose nodes all share this node's ports."""
        checks = self._own_readiness()
        if self._config.is_supervised:
            problems = "; ".join(self._siblings.problems())
            checks.append(Check("other_cores", not problems, problems))
        return checks

    def waiting_for(self) -> list[str]:
        """Messages that explain why this node is not serving yet."""
        return [] if self._opening.is_done else self._boot.waiting_for() or ["opening tablets"]

    def is_ready_itself(self) -> bool:
        return all(each.is_ok or each.name == old_site.SWITCHED_AWAY for each in self._own_readiness())

    def own_problem(self) -> str:
        """Say why this node itself is not ready, or return "". A node without replicas reports
        nothing, so that its machine stays ready while it is being added."""
        checks = self._own_readiness()
        if self._opening.is_done and not self._host.replicas:
            return ""
        failed = (f"{each.name}: {each.detail or 'failed'}" for each in checks if not each.is_ok)
        return "; ".join(failed)[:DETAIL_CHARS_MAX]

    def _own_readiness(self) -> list[Check]:
        if not self._opening.is_done:
            return [Check("member", False, "; ".join(self.waiting_for()))]
        running, log = self.liveness()
        broken = self._lastingly_broken()
        if self.is_leaving:
            running = Check("running", False, "this node is stopping")
        return [
            self._member(),
            self._leaders_known(),
            self._caught_up(),
            self._restored(),
            _warning("no_quarantine", self._damage()),
            _warning(
                "state_hash",
                "; ".join(filter(None, (*self._scrubber.differences(), self._state_hashes.findings()))),
                *self._scrubber.difference_codes(),
            ),
            *([_warning("damaged_tablets", damage)] if (damage := self._repair.describe()) else []),
            *([_warning("no_room", room)] if (room := self._snapshots.lacks_room()) else []),
            *([_warning("voters_kept", "; ".join(kept))] if (kept := self._inspections.problems()) else []),
            self._disk_space(),
            self._log_disk(),
            _warning("transactions", self._oldest_intents()),
            self._placement(),
            self._certificates(),
            _warning("strangers", self._strangers()),
            *([_warning(PUT_ASIDE, aside)] if (aside := self._aside.describe()) else []),
            *([_warning("cores", self._extra_nodes.problem)] if self._extra_nodes.problem else []),
            *([_warning("links", f"no working link with {', '.join(broken)}")] if broken else []),
            *self._switchover(),
            running,
            log,
        ]

    def troubles(self) -> tuple[tuple[str, str], ...]:
        """The name and detail of every failed check and warning, for the status report to other nodes."""
        return tuple(
            (check.name, check.detail[:DETAIL_CHARS_MAX])
            for check in self._own_readiness()
            if check.is_warning or not check.is_ok
        )

    def trouble_codes(self) -> tuple[tuple[str, str], ...]:
        return tuple((check.name, code.value) for check in self._own_readiness() for code in check.codes)

    def _placement(self) -> Check:
        uncopied = self._local_splits.problems()
        codes = [TroubleCode.COPY_FAILED] if uncopied else []
        if self._balancer.reports_stalled_splits():
            codes.append(TroubleCode.SPLITS_STALLED)
        return _warning("placement", "; ".join(filter(None, (self._balancer.waits_for(), *uncopied))), *codes)

    def _certificates(self) -> Check:
        codes = [TroubleCode.INVALID_CERTIFICATE] if self._has_invalid_certificate() else []
        return _warning("certificates", self._certificate_warning(), *codes)

    def _member(self) -> Check:
        if self._is_joining() and not self._access.is_known:
            return Check("member", False, "the cluster's users have not been read yet")
        return _warning("member", self._peer_settings.describe())

    def _is_joining(self) -> bool:
        return self._host.runtime.now() - self._opening.done_at < JOIN_S

    def _leaders_known(self) -> Check:
        """Return a check that fails if the node is cut off or none of its replicas knows a leader. During the
        first `JOIN_S`, one leaderless shard makes it fail too. Later that is only a warning, because a shard
        without a majority is unavailable through every node."""
        replicas = self._host.replicas
        leaderless = [replica.shard for replica in replicas.values() if self._lacks_leader(replica)]
        self._has_known_leaders |= not leaderless
        if isolation := self._isolation() or self.broken_links():
            return Check("leaders_known", False, isolation)
        if not leaderless:
            return Check("leaders_known", True)
        is_ok = any(map(self._router.leader_node, replicas)) and not self._is_joining()
        if self._config.is_supervised and (self._has_known_leaders or not self._is_joining()):
            # On a machine with one node per core, a node may host only one replica. An election in that one
            # shard must not make the whole machine unready.
            is_ok = is_ok or self._is_majority_of_a_shard({self._host.me, *self._status.reached()})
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
            has_leader = now - lag.heard_at < JOIN_S or (core.is_leader and self._is_joining())
            if (
                replica.machine.applied < lag.first_commit
                and (shard, replica.me) in self._opening.first_replicas
            ):
                if has_leader or self._is_joining():
                    behind.append(shard)
                is_ok &= not (has_leader and core.is_voter and replica.damage is None)
            elif lag.is_lagging and has_leader and core.is_voter and not core.is_leader:
                behind.append(shard)
        detail = f"shards {behind} are catching up" if behind else ""
        return Check("caught_up", is_ok, detail, is_warning=is_ok and bool(behind))

    def _isolation(self) -> str:
        """Explain how this node is cut off from its peers, or return "". The check uses replies to heartbeats
        instead of Raft's state, because only voters notice that their leader is gone, and this node may have
        only learners or no replicas."""
        replicas, reached = self._host.replicas, set(self._status.reached())
        if replicas:
            led = [each for each in replicas.values() if each.core.leader is not None]
            # If no replica knows a leader, `_leaders_known` reports that itself.
            is_ok = bool(reached) or not led or any(each.led_term is not None for each in led)
        else:
            is_ok = self._is_majority_of_a_shard(reached | self._host.frames.relays.keys())
        if is_ok:
            return ""
        silent = ", ".join(node for node in self._host.peers if node not in reached)
        if not silent:
            return "this node has no replica in service, and no other node has any"
        return f"no answer from {silent}: check that they run and can reach this node's peer address"

    def _lastingly_broken(self) -> list[NodeId]:
        return [node for node, checks in self._host.lanes.broken.items() if checks >= LASTING_CHECKS]

    def broken_links(self) -> str:
        """Return a message if all of this node's links to other machines fail while other nodes' links work,
        or else ""."""
        lanes, mine = self._host.lanes, machine_of(self._host.me)
        lasting = self._lastingly_broken()
        others = {node for node in self._host.peers if machine_of(node) != mine} if lasting else set()
        has_links = any(
            machine_of(other) != machine_of(node)
            for node in lasting
            for other in others.difference(lanes.unlinked_of(node))
        )
        if not has_links or any(map(lanes.is_sound, others)):
            return ""
        return f"the links with {', '.join(sorted(lasting))} lose data: check this machine's network and MTU"

    def is_cut_off(self) -> bool:
        """Whether this node is cut off: it reaches less than half of the machines with replicas, or does not
        reach a majority of any shard, or all its links lose data. It cannot tell a partition from the death
        of the other nodes."""
        reached = {self._host.me, *self._status.reached(), *self._host.frames.relays}
        machines = {machine_of(each) for nodes in self._router.desired_nodes.values() for each in nodes}
        is_minority = 2 * len(machines.intersection(map(machine_of, reached))) < len(machines)
        return is_minority or not self._is_majority_of_a_shard(reached) or bool(self.broken_links())

    def _is_majority_of_a_shard(self, reached: set[NodeId]) -> bool:
        return any(2 * len(reached & {*nodes}) > len(nodes) for nodes in self._router.desired_nodes.values())

    def _restored(self) -> Check:
        closed = [replica.machine for replica in self._host.replicas.values() if replica.machine.is_closed]
        if any(machine.is_settling for machine in closed):
            detail = f"shards are being recovered: `kvctl cluster {phrases.RECOVER}` ends it"
            return Check("restored", False, detail, codes=(TroubleCode.RECOVERING,))
        if any(machine.awaits_restore for machine in closed):
            return Check("restored", False, AWAITED)
        return Check("restored", not closed, "a backup is being restored" if closed else "")

    def _switchover(self) -> list[Check]:
        if successor := self._cluster_map.successor.name:
            return [Check(old_site.SWITCHED_AWAY, False, old_site.refusal(successor).detail)]
        return [_warning("switchover", read_only_error(to).detail)] if (to := self.switches_to()) else []

    def switches_to(self) -> str:
        """If a switchover has closed a replica of this node to writes, return the cluster that takes over,
        and otherwise "". The node stays ready, because the mirror must still reach it through a load
        balancer."""
        machines = (replica.machine for replica in self._host.replicas.values())
        return max((each.barrier.target for each in machines if each.seal is None), default="")

    def _strangers(self) -> str:
        """Warn if authentication is on but the peer port is open to anyone, which would bypass it."""
        me = self._cluster_map.nodes.get(self._host.me)
        if self._access.directory.mode != ON or me is None or me.guards_peers:
            return ""
        return "any other machine can impersonate a node here: set `tls: peer` without allow_plain"

    def _damage(self) -> str:
        """Describe damaged replicas. Only a warning: requests for their shards go to other replicas."""
        return "; ".join(f"shard {shard}: {why}" for shard, why in self._host.damaged.items())

    def _disk_space(self) -> Check:
        """Fails while a replica is stuck, because the reads and watches that it serves would wait."""
        free_mib = (self._maintenance.free_bytes or 0) >> 20
        free, codes = phrases.MIB_FREE.format(free_mib), [] if free_mib else [TroubleCode.NO_SPACE]
        if stuck := [shard for shard, replica in self._host.replicas.items() if replica.is_stuck]:
            detail = f"the disk {phrases.RUN_OUT}: shards {stuck} cannot apply writes {free})"
            return Check("disk_space", False, detail, codes=(TroubleCode.REPLICAS_STUCK, *codes))
        if not self._router.is_read_only:
            return Check("disk_space", True)
        wanted = self._config.storage.free_bytes_min
        outcome = f"{phrases.OTHERS_TAKE} the writes"
        if self.disk_stops_writes():
            outcome = f"{phrases.ONLY_DELETES} are accepted"
            codes.append(TroubleCode.ONLY_DELETES)
        return _warning("disk_space", f"nearly full: {outcome} {free}, expected {wanted >> 20})", *codes)

    def disk_stops_writes(self) -> bool:
        """Whether a replica here is stuck for lack of space, or its shard takes only deletes."""
        return any(
            each.is_stuck or self._router.refuses_growth(each) for each in self._host.replicas.values()
        )

    def _log_disk(self) -> Check:
        """Fails while a log write hangs, because reads at this node would wait for it. Exception: if the disk
        is full and every replica has applied all committed entries, the other nodes' disks are probably full
        too, so the check only warns."""
        log, config = self._host.log, self._config
        busy_s = log.busy_s(self._host.runtime.now())
        detail = f"oldest unsynced write is {busy_s:.1f} s old" if busy_s else ""
        if busy_s < config.timeouts.disk_stall_ms / 1000:
            return Check("log_disk", True, detail)
        if log.is_disk_full:
            detail = f"{phrases.DISK_FULL}: {detail}"
        is_behind = any(each.core.commit > each.machine.applied for each in self._host.replicas.values())
        is_ok = log.is_disk_full and not is_behind
        codes = (TroubleCode.NO_SPACE,) if log.is_disk_full else ()
        return Check("log_disk", is_ok, detail, is_warning=is_ok, codes=codes)

    def _oldest_intents(self) -> str:
        """Describe old undecided transactions. They lock keys while they wait for unreachable shards."""
        old = [
            f"shard {replica.shard}: {replica.machine.intents.prepared_count} undecided, "
            f"the oldest for {age_s:.1f} s"
            for replica in self._host.replicas.values()
            if (age_s := replica.machine.intents.oldest_s(replica.known_clock_ms)) >= OLD_INTENT_S
        ]
        return "; ".join(old)


def _warning(name: str, detail: str, *codes: TroubleCode) -> Check:
    return Check(name, True, detail, is_warning=bool(detail), codes=codes)
