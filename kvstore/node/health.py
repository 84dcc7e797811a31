"""What a node says about itself: whether to restart it, whether to send it requests, what to look at.

*Not ready* means "send me nothing", so it is said only where requests would fare better at other nodes. What
holds for the whole cluster, such as a full disk or a shard without a majority, is a warning: a balancer that
took nodes out for it would take all of them out at once, with all that they still serve.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import msgspec

from kvstore.access.directory import ON

if TYPE_CHECKING:
    from kvstore.node.node import Node

JOIN_S = 10.0
"""After a start all replicas should know a leader before the next node is restarted. What takes longer is no
fault of this node."""
OLD_INTENT_S = 3.0
"""A transaction undecided for longer is worth telling: those whose coordinator died take little above 2 s."""
DETAIL_CHARS_MAX = 500


class Check(msgspec.Struct, frozen=True):
    """One named condition of being alive or ready."""

    name: str
    is_ok: bool
    detail: str = ""
    is_warning: bool = False
    """It holds, and an operator should look all the same."""


class Health:
    def __init__(self, node: Node) -> None:
        self._node = node
        self._host = node.host
        self.is_leaving = False
        """A clean stop has begun: what runs is finished, and new requests had better go elsewhere."""

    def liveness(self) -> list[Check]:
        """What only a restart can mend; a dead loop gives no answer at all. A slow disk is not among it: a
        restart would make it no faster, and take one more node away from those that wait for theirs."""
        log = self._host.log
        return [
            Check("running", not self._host.is_stopped),
            Check("log", not log.is_dead, "the log has failed" if log.is_dead else ""),
        ]

    def readiness(self) -> list[Check]:
        node = self._node
        if not node.is_ready:
            return [Check("member", False, "; ".join(node.waiting_for()))]
        running, log = self.liveness()
        if self.is_leaving:
            running = Check("running", False, "this node is stopping")
        return [
            self._member(),
            self._leaders_known(),
            self._restored(),
            _warning("no_quarantine", self._damage()),
            _warning("state_hash", node.state_hashes.findings()),
            _warning("disk_space", self._disk_space()),
            self._log_disk(),
            _warning("transactions", self._oldest_intents()),
            _warning("placement", node.balancer.waits_for()),
            _warning("certificates", node.process.certificate_warning()),
            _warning("strangers", self._strangers()),
            running,
            log,
        ]

    def troubles(self) -> tuple[tuple[str, str], ...]:
        """Name and detail of whatever an operator should look at, for the other nodes."""
        return tuple(
            (check.name, check.detail[:DETAIL_CHARS_MAX])
            for check in self.readiness()
            if check.is_warning or not check.is_ok
        )

    def _member(self) -> Check:
        if self._is_joining() and not self._node.access.is_known:
            return Check("member", False, "the cluster's users have not been read yet")
        return _warning("member", self._node.peer_settings.describe())

    def _is_joining(self) -> bool:
        return self._host.runtime.now() - self._node.hosting_since < JOIN_S

    def _leaders_known(self) -> Check:
        """A node that knows no leader at all is cut off, or nobody can do better: either way it serves
        nothing. One shard without a majority is without it at every node."""
        replicas = self._host.replicas
        leaderless = [replica.shard for replica in replicas.values() if replica.core.leader is None]
        if isolation := self._isolation():
            return Check("leaders_known", False, isolation)
        if not leaderless:
            return Check("leaders_known", True)
        is_ok = len(leaderless) < len(replicas) and not self._is_joining()
        return Check("leaders_known", is_ok, f"no leader known for shards {leaderless}", is_warning=is_ok)

    def _isolation(self) -> str:
        """Only a voter notices that its leader is gone. A node without replicas, or with only learners,
        goes by the nodes that answer its heartbeats."""
        replicas, reached = self._host.replicas, set(self._node.status.reached())
        if replicas:
            led = [each for each in replicas.values() if each.core.leader is not None]
            # Where no replica names a leader, the caller says so.
            is_ok = bool(reached) or not led or any(each.led_term is not None for each in led)
        else:
            is_ok = any(
                2 * len(reached & {*homes}) > len(homes) for homes in self._node.router.desired_nodes.values()
            )
        if is_ok:
            return ""
        silent = ", ".join(node for node in self._host.peers if node not in reached)
        if not silent:
            return "this node has no replica in service, and no other node has any"
        return f"no answer from {silent}: check that they run and can reach this node's peer address"

    def _restored(self) -> Check:
        closed = [replica.machine for replica in self._host.replicas.values() if replica.machine.is_closed]
        if any(machine.is_settling for machine in closed):
            return Check("restored", False, "shards are being recovered: `kvctl cluster recover` ends it")
        return Check("restored", not closed, "a backup is being restored" if closed else "")

    def _strangers(self) -> str:
        """Names are only needed while nobody else passes for a node; a later start may have changed that."""
        node = self._node
        me = node.cluster_map.nodes.get(node.me)
        if node.access.directory.mode != ON or me is None or me.guards_peers:
            return ""
        return "anybody from another machine can pass for a node here: set `tls: peer` without allow_plain"

    def _damage(self) -> str:
        """The other nodes' replicas serve these shards, also through this node."""
        return "; ".join(f"shard {shard}: {why}" for shard, why in self._host.damaged.items())

    def _disk_space(self) -> str:
        if not self._node.router.is_read_only:
            return ""
        free = self._node.maintenance.free_bytes or 0
        wanted = self._node.config.storage.free_bytes_min
        return f"nearly full: only deletes are accepted ({free >> 20} MiB free, expected {wanted >> 20})"

    def _log_disk(self) -> Check:
        """Replicas here learn nothing new while the log hangs, and reads here would wait for it. A log that
        waits for free space is the same, unless nobody has anything new: all disks are full."""
        log, config = self._host.log, self._node.config
        busy_s = log.busy_s(self._host.runtime.now())
        detail = f"oldest unsynced write is {busy_s:.1f} s old" if busy_s else ""
        if busy_s < config.timeouts.disk_stall_ms / 1000:
            return Check("log_disk", True, detail)
        is_behind = any(each.core.commit > each.machine.applied for each in self._host.replicas.values())
        is_ok = log.is_disk_full and not is_behind
        return Check("log_disk", is_ok, detail, is_warning=is_ok)

    def _oldest_intents(self) -> str:
        """Transactions that hold keys and are not decided. They wait for shards that do not answer."""
        old = [
            f"shard {replica.shard}: {replica.machine.intents.prepared_count} undecided, "
            f"the oldest for {age_s:.1f} s"
            for replica in self._host.replicas.values()
            if (age_s := replica.machine.intents.oldest_s(replica.known_clock_ms)) >= OLD_INTENT_S
        ]
        return "; ".join(old)


def _warning(name: str, detail: str) -> Check:
    return Check(name, True, detail, is_warning=bool(detail))
