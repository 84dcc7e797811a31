"""Staged faults: sequences of steps that lead to states which single random faults rarely reach.

Other faults usually pause meanwhile. Nodes, delays and steps are drawn at random, so no sequence is tailored
to a particular bug. The probers (`probers.py`) then query the affected shard.

*Resets* take links down as TCP does: what is in flight is lost, and both ends notice. They hit a leader
that uses its lease, or random pairs of nodes.
"""

from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any

from kvstore.base.runtime.protocols import Lane
from kvstore.raft.membership import Change
from kvstore.raft.progress import ProgressState
from kvstore.types import NodeId, ShardId, Term, node_of
from tests.sim.faults.ambush import MOVE_MOMENTS, SPLIT_MOMENTS, TXN_MOMENTS

if TYPE_CHECKING:
    from kvstore.node.replication.replica import Replica
    from tests.sim.faults.drawn import Faults
    from tests.sim.world.cluster import Process

RIVAL_S = 3.5
POLL_S = 0.0002
"""Interval at which a sequence polls the condition for its next step."""
QUIET_S = (0.5, 0.8)
"""An idle shard goes quiet within this time."""
HAND_OVER_S = 0.2
UNHEARD_S = (1.5, 3.0)
"""Long enough for other nodes to resolve a coordinator's transaction, short enough that it still waits."""
DECIDED_S = 3.0
MOVE_S = 2.0
BEHIND_S = (1.2, 2.5)
"""How long a follower is cut off so that it needs a snapshot."""
DOWN_S = (0.05, 0.2, 0.5, 1.2)
"""How long a link stays down after a reset."""


class Staged:
    """Each fault is a method that returns the name under which it is counted."""

    def __init__(self, faults: Faults) -> None:
        self.faults = faults
        self.cluster = faults.cluster
        self.world = faults.world
        self.rng = faults.rng

    # ---- building blocks -------------------------------------------------------------------------

    def _replica(self, name: NodeId, shard: ShardId) -> Replica | None:
        process = self.cluster.processes.get(name)
        return None if process is None else process.node.host.replicas.get(shard)

    def _others(self, leader: Process, shard: ShardId) -> list[NodeId]:
        """The running voters other than the leader."""
        voters = [node_of(voter) for voter in leader.node.host.replicas[shard].core.configuration.voters]
        return [name for name in voters if name != leader.name and name in self.cluster.processes]

    def _led_shard(self, least: int) -> tuple[ShardId, Process, list[NodeId]] | None:
        """A random shard, its leader, and its other running voters; None if those are fewer than `least`."""
        shard, leader = self.faults.some_leader()
        others = [] if leader is None else self._others(leader, shard)
        return None if leader is None or len(others) < least else (shard, leader, others)

    def _highest_term(self, shard: ShardId) -> Term:
        replicas = [process.node.host.replicas.get(shard) for process in self.cluster.processes.values()]
        return max((replica.core.term for replica in replicas if replica is not None), default=Term(0))

    def _when(
        self,
        is_reached: Callable[[], bool],
        then: Callable[[], None],
        limit_s: float,
        every_s: float = POLL_S,
    ) -> None:
        """Call `then` as soon as `is_reached()`, unless that takes longer than `limit_s`."""
        until = self.world.now + limit_s

        def look() -> None:
            if self.faults.is_healing or self.world.now > until:
                return
            if is_reached():
                then()
            else:
                self.world.after(every_s, look)

        look()

    def _step(self, what: str, *how: Any) -> None:
        """Inject the simple fault `what` as one step of a staged fault."""
        self.faults.count(f"step: {what}")
        getattr(self.faults, what)(*how)

    def _hand_over(self, leader: Process, shard: ShardId, successor: NodeId) -> None:
        self.faults.count("step: transfer")
        leader.node.transfers.ask(shard, successor)

    def _later(self, delay_s: float, then: Callable[[], None]) -> None:
        self.world.after(delay_s, lambda: None if self.faults.is_healing else then())

    # ---- leaders with cut or slow links ----------------------------------------------------------

    def isolate_leader(self) -> str:
        """Cut a leader off, in both directions or only its outgoing links."""
        shard, leader = self.faults.some_leader()
        if leader is None:
            return "nothing"
        links = self.faults.links if self.rng.random() < 0.5 else self.faults.links_out_of
        self._step("cut", links(leader.name))
        self.faults.hurry(shard, 2.0)
        return "isolate_leader"

    def late_answers(self) -> str:
        """Delay the replies to a leader, then cut its outgoing links while old replies still arrive."""
        shard, leader = self.faults.some_leader()
        if leader is None:
            return "nothing"
        # Raise the delay in two steps, or the leader would fail its quorum check and step down.
        for delay_s, after_s in ((self.rng.uniform(0.4, 0.7), 0.0), (self.rng.uniform(0.9, 1.2), 0.3)):
            self._later(
                after_s, partial(self._step, "slow", self.faults.links_into(leader.name), delay_s, 5.0)
            )

        def mute() -> None:
            self._step("cut", self.faults.links_out_of(leader.name), 3.5)
            self._later(0.8, lambda: self.faults.hurry(shard, 1.6))

        self._later(self.rng.uniform(1.5, 2.0), mute)
        return "late_answers"

    # ---- links that are reset --------------------------------------------------------------------

    def reset_leader(self) -> str:
        """Reset the links of a leader that uses its lease, as a proxy may. To its followers it looks dead."""
        found = self._led_shard(1)
        if found is None:
            return "nothing"
        shard, leader, others = found
        self.faults.hurry(shard, 1.2)
        after_s, spread_s = self.rng.uniform(0.1, 0.4), self.rng.choice((0.0, 0.0, 0.2))
        down_s = self.rng.choice(DOWN_S)
        for other in others:
            reset = partial(self.cluster.reset_links, leader.name, other, down_s)
            self._later(after_s + self.rng.uniform(0, spread_s), reset)
        return "reset_leader"

    def flapping_links(self) -> str:
        """Reset the links between random nodes several times within a second."""
        names = self.cluster.node_ids()
        if len(names) < 2:
            return "nothing"
        self.faults.hurry(seconds=1.2)
        for _ in range(2 * len(names)):
            reset = partial(self.cluster.reset_links, *self.rng.sample(names, 2), self.rng.choice(DOWN_S) / 3)
            self._later(self.rng.random(), reset)
        return "flapping_links"

    # ---- leadership changes that the old leader misses -------------------------------------------

    def transfer_and_cut(self) -> str:
        """Cut a leader off right when its transfer target campaigns, so that it misses the new term."""
        found = self._led_shard(1)
        if found is None:
            return "nothing"
        shard, leader, successors = found
        term = leader.node.host.replicas[shard].core.term
        self._hand_over(leader, shard, self.rng.choice(successors))

        def cut() -> None:
            self._step("cut", self.faults.links_into(leader.name))
            self.faults.hurry(shard, 1.5)

        self._when(lambda: self._highest_term(shard) > term, cut, 0.5)
        return "transfer_and_cut"

    def transfer_unheard(self) -> str:
        """After a lull in which the shard may go quiet, a leader transfers leadership and learns the result
        late."""
        found = self._led_shard(1)
        if found is None:
            return "nothing"
        shard, leader, successors = found
        delay_s = self.rng.choice((self.rng.uniform(0.05, 0.1), self.rng.uniform(0.05, 0.6)))
        quiet_s = self.rng.uniform(*QUIET_S)
        self.cluster.lull_until = self.world.now + quiet_s + 0.2

        def hand_over() -> None:
            self._hand_over(leader, shard, self.rng.choice(successors))
            self.faults.hurry(shard, 0.8)

        def slow() -> None:
            self._step("slow", self.faults.links_into(leader.name), delay_s, 1.5)
            self._later(self.rng.uniform(0.0, 0.15), hand_over)

        self._later(quiet_s, slow)
        return "transfer_unheard"

    def rival(self) -> str:
        """A follower that is cut off from its leader campaigns. The voter that it asks must refuse, because
        it hears the leader, or did before it restarted (pitfall 39). The leader does not learn of the
        campaign. Writes are suspended until then, or the rival's log would be too short to win."""
        found = self._led_shard(2)
        if found is None:
            return "nothing"
        shard, leader, others = found
        rival, voter = self.rng.sample(others, 2)
        does_restart = self.rng.random() < 0.5
        margins = (3, 9) if does_restart else (1, 10)
        self._lose_leader(leader, shard, rival, voter, margins, does_restart=does_restart)
        return "rival"

    def equal_rival(self) -> str:
        """Like `rival`, but the rival's log stays as long as the voter's: the voter's append connection
        hangs, so it gets the leader's heartbeats but no entries."""
        found = self._led_shard(2)
        if found is None:
            return "nothing"
        shard, leader, others = found
        rival, voter = self.rng.sample(others, 2)
        self._step("stick", {(leader.name, voter, Lane.APPEND)}, RIVAL_S)
        does_restart = self.rng.random() < 0.5
        margins = (3, 6) if does_restart else (1, 6)
        self._lose_leader(leader, shard, rival, voter, margins, does_restart=does_restart)
        return "equal_rival"

    def _lose_leader(
        self,
        leader: Process,
        shard: ShardId,
        rival: NodeId,
        voter: NodeId,
        margins: tuple[int, int],
        *,
        does_restart: bool,
    ) -> None:
        """`margins` bounds how many ticks before the rival's campaign the next step hits the voter."""
        core = leader.node.host.replicas[shard].core
        self._step("cut_both_ways", {(leader.name, rival)}, RIVAL_S)
        self.cluster.reads_only_until = self.world.now + RIVAL_S
        margin = self.rng.randint(*margins)

        def write_again() -> None:
            self.cluster.reads_only_until = 0.0

        def go_on() -> None:
            term = core.term
            self.faults.hurry(shard, 1.2)
            self._when(lambda: self._highest_term(shard) > term, write_again, 1.0)
            self._later(1.0, write_again)
            if does_restart:
                self._step("cut_both_ways", {(voter, leader.name)}, RIVAL_S)
                if voter in self.cluster.processes:
                    self.faults.count("step: kill")
                    self.cluster.kill(voter, power_loss=False)
                    self.world.after(0.05, self.faults.start, voter)
            else:
                self._step("cut", {(voter, leader.name)}, RIVAL_S)

        def is_about_to_campaign() -> bool:
            replica = self._replica(rival, shard)
            return replica is not None and replica.core.election_timeout - replica.core.elapsed <= margin

        self._when(is_about_to_campaign, go_on, RIVAL_S, 0.02)

    # ---- members ---------------------------------------------------------------------------------

    def members_and_ambush(self) -> str:
        """A membership change with a trap set on it."""
        shard = self.faults.some_leader()[0]
        self.faults.ambush.set(shard, "members change")
        return "members_and_ambush" if self.faults.change_members(shard) == "members" else "nothing"

    def members_and_cut(self) -> str:
        """A leader demotes one or all other voters, and is cut off when the change is proposed, in force, or
        complete. Voters that were demoted earlier are promoted first."""
        shard, leader = self.faults.some_leader()
        if leader is None:
            return "nothing"
        core = leader.node.host.replicas[shard].core
        if core.configuration.learners and not self.faults.give_votes_back(leader, shard):
            return "nothing"

        def all_vote() -> bool:
            return not core.configuration.learners and not core.configuration.is_joint

        self._when(all_vote, lambda: self._change_and_cut(leader, shard), 1.0, 0.01)
        return "members_and_cut"

    def _change_and_cut(self, leader: Process, shard: ShardId) -> None:
        replica = leader.node.host.replicas.get(shard)
        if replica is None:
            return
        core = replica.core
        before = core.configuration
        others = [voter for voter in before.voters if voter != core.me]
        count = self.rng.choice((1, len(others), len(others)))
        if not others or not self.faults.change(
            leader, shard, Change(learners=tuple(self.rng.sample(others, count)))
        ):
            return
        step = self.rng.choice(("proposed", "in force", "in force", "done"))

        def is_reached() -> bool:
            now = core.configuration
            return now.is_joint if step == "in force" else now != before and not now.is_joint

        def cut_off() -> None:
            self._step("cut", self.faults.links(leader.name), self.rng.choice((3.0, 4.5)))
            self.faults.hurry(shard, 3.0)

        if step == "proposed":
            self._later(self.rng.uniform(0.0, 0.004), cut_off)
        else:
            self._when(is_reached, cut_off, 1.0)

    # ---- moves -----------------------------------------------------------------------------------

    def move(self) -> str:
        """Change a shard's desired placement, so that one replica moves to another node."""
        shard, leader = self.faults.some_leader()
        if leader is None:
            return "nothing"
        voters = leader.node.host.replicas[shard].core.configuration.voters
        nodes = sorted({node_of(voter) for voter in voters})
        others = [name for name in self.cluster.node_ids() if name not in nodes]
        if not others:
            return "nothing"
        source, target = self.rng.choice(nodes), self.rng.choice(others)
        body = b'{"from":"%b","to":"%b"}' % (source.encode(), target.encode())
        path = f"/v1/shards/{int(shard)}/move"
        self.cluster.request(leader.name, "POST", path, {"KV-Timeout": "2s"}, body, lambda answer: None)
        self.faults.hurry(shard, MOVE_S)
        return "move"

    def move_and_ambush(self) -> str:
        """A move with a trap set on one of its steps."""
        if self.move() == "nothing":
            return "nothing"
        steps = (*MOVE_MOMENTS, "members change", "members change", "a snapshot is offered")
        self.faults.ambush.set(None, self.rng.choice(steps))
        return "move_and_ambush"

    # ---- splits ----------------------------------------------------------------------------------

    def split_and_ambush(self) -> str:
        """Set a trap on one step of a split that is under way."""
        self.faults.ambush.set(None, self.rng.choice(SPLIT_MOMENTS))
        return "split_and_ambush"

    # ---- snapshots -------------------------------------------------------------------------------

    def late_snapshot(self) -> str:
        """A follower falls behind its leader's compacted log. While it slowly fetches a snapshot, another
        node takes over, whose log reaches further back because its disk is slow to flush."""
        found = self._led_shard(2)
        if found is None or self.cluster.maintenance is None:
            return "nothing"
        shard, leader, others = found
        behind, successor = self.rng.sample(others, 2)
        behind_s = self.rng.uniform(*BEHIND_S)
        disk = self.cluster.machines[successor].disk
        disk.hung_until, disk.hung_thread = self.world.now + behind_s + 2.0, "store"
        self._step("cut_both_ways", {(behind, other) for other in self.cluster.node_ids()}, behind_s)
        self.faults.hurry(shard, behind_s)
        replica = leader.node.host.replicas[shard]

        def is_offered() -> bool:
            return any(
                node_of(peer.replica) == behind
                and peer.state is ProgressState.SNAPSHOT
                and peer.snapshot is not None
                for peer in replica.core.peers
            )

        def hand_over() -> None:
            self._step("slow", {(leader.name, behind)}, self.rng.uniform(0.1, 0.6), 3.0)
            self._hand_over(leader, shard, successor)
            self.faults.hurry(shard, 2.0)
            self.cluster.states["leader changed under a snapshot"] += 1

        self._when(is_offered, hand_over, behind_s + 3.0, 0.01)
        return "late_snapshot"

    # ---- transactions ----------------------------------------------------------------------------

    def txn_and_ambush(self) -> str:
        """Set a trap on one step of a multi-shard transaction."""
        if not self.cluster.states["transaction over shards"]:
            return "nothing"
        prepares, decides, asks = TXN_MOMENTS
        moment = self.rng.choice((prepares, prepares, decides, asks))
        self.faults.ambush.set(None, moment, unanswered_share=0.4)
        return "txn_and_ambush"

    def unheard_coordinator(self) -> str:
        """A coordinator's messages to one leader are lost for a while. Its clients keep waiting, but the
        leaders of the other shards presume it dead and resolve its transactions. Then the link recovers."""
        found = self._led_shard(2)
        if found is None or not self.cluster.states["transaction over shards"]:
            return "nothing"
        shard, leader, others = found
        coordinator, partner = self.rng.sample(others, 2)
        for other in self.cluster.shard_map.shards:
            led = self.cluster.leader_of(other)
            if other != shard and led is not None:
                self._hand_over(led, other, partner)

        def lose() -> None:
            seconds = self.rng.uniform(*UNHEARD_S)
            self.cluster.patient_until = self.world.now + seconds
            self._step("cut", {(coordinator, leader.name)}, seconds)

        self._later(HAND_OVER_S, lose)
        return "unheard_coordinator"

    def late_decision(self) -> str:
        """A coordinator's messages reach one leader late, so that a transaction is applied in one shard but
        not yet in another."""
        found = self._led_shard(1)
        if found is None or not self.cluster.states["transaction over shards"]:
            return "nothing"
        shard, leader, others = found
        link = (self.rng.choice(others), leader.name)
        self._step("slow", {link}, self.rng.uniform(0.1, 0.5), DECIDED_S)
        self.cluster.singly_until = self.world.now + DECIDED_S
        self.faults.hurry(shard, DECIDED_S)
        return "late_decision"


STAGED = {
    "isolate_leader": 2.5,
    "late_answers": 4.2,
    "transfer_and_cut": 2.2,
    "transfer_unheard": 2.2,
    "rival": 3.2,
    "late_snapshot": 4.5,
    "txn_and_ambush": 2.2,
}
"""For each staged fault: the seconds during which no other fault begins."""
STAGED_LATER = {
    "late": {"unheard_coordinator": 4.5, "equal_rival": 3.2},
    "later": {"late_decision": 2.5},
    "resets": {"reset_leader": 1.2, "flapping_links": 0.6},
}
"""More staged faults, each group drawn from an rng of that name so that other seeds stay unchanged."""
STAGED_MOVES = {"move": 1.0, "move_and_ambush": 4.0}
"""Staged faults for clusters with more nodes than a shard has replicas."""
STAGED_SPLITS = {"split_and_ambush": 3.0}
"""Staged faults for the time in which shards split (`cluster_changes.py`)."""
STAGED_MEMBERS = {"members_and_ambush": 2.5, "members_and_cut": 3.5}
