"""The check of *no harm*: what the cluster does by itself, allows or advises must not destroy a right copy in
favour of a wrong one, nor stop a shard that was serving.

It knows where the flaws are (`world/bad_blocks.py`), and excuses only what the nodes could not have known. A
*blow* is such an event: a lasting condition begins, or a replica halts at damage that was too new to find.

It demands:

- A shard stops taking writes only when a condition begins, or a replica halts at damage that no node could
  know of. Its leadership does not go back and forth.
- No conversion halts a replica at damage that was known, or that a scrub would have found.
- A voter is given up only if its rebuild fits, and a right majority remains. A rebuild, a move or a lower
  replication never prefers a wrong copy.
- No right voter is condemned, and a right value that is disputed survives.
- Once `cluster verify` has found a wrong value, it reaches no new voter. Once a majority contradicts it,
  it reaches no other replica, reader or backup.

Five things are excused:

- Snapshots copy a wrong value to all voters before a comparison can find it.
- Damage leaves no right majority. After the healing, the simulator makes the records readable again.
- A dispute lasts. The operator then decides it. If that would need a recovery, the run
  ends with the check of linearizability.
- A shard stops while one disk needs 0.8 s for a sync and a second condition holds, or it needs all voters.
  Elections that need such a disk mostly time out.
- A shard stops when it is left with two voters, if that change was proposed just after a link broke. No
  heartbeat could be missed by then, and Raft cannot take the change back.
"""

import math
from collections import Counter
from collections.abc import Callable
from functools import partial
from typing import Any

from kvstore.base.budget import LARGE_BYTES
from kvstore.node.replication.calls import Call
from kvstore.node.replication.replica import Replica
from kvstore.node.replication.routing import router
from kvstore.raft.quorum import majority
from kvstore.store import commands
from kvstore.store.key_index.ops import IndexKeys
from kvstore.store.kv.ops import SeparateValues
from kvstore.types import META_SHARD, NodeId, ReplicaId, ShardId, node_of
from tests.sim.runs.together.site import Site
from tests.sim.world.bad_blocks import DAMAGED, RIGHT, WRONG, mark_of, set_mark
from tests.sim.world.cluster import Process

COLD = [f"cold{number:02}" for number in range(24)]
"""Keys that are written once. The first may get a wrong value, and the others may be damaged."""
NEWS_S = 3.0
"""Within this time, all nodes must act on what one of them knows."""
FRESH_S = 6.0
"""A scrub or a comparison may have missed a flaw that is younger than this."""
OUTAGE_S = 12.0
"""A shard has stopped if it takes no write for this long."""
STALL_S = 0.5
"""A voter with slower syncs misses election timeouts, so with a second condition there may be no majority."""
UNHEARD_S = 0.3
"""For so long after a link has broken, the peer behind it still counts as answering."""
LEADERS_MAX = 12
"""Of a shard within `OUTAGE_S`. With more, two mechanisms hand the leadership back and forth."""
TAKEN_AWAY = "it is taken away"
"""Why a replica halts when the operator decides a dispute."""
CONVERSIONS = {each.__struct_config__.tag for each in (SeparateValues, IndexKeys)}

type Copy = tuple[ShardId, ReplicaId]


class NoHarm:
    def __init__(self, site: Site, failures: list[str]) -> None:
        self._site, self._cluster, self._world = site, site.cluster, site.world
        self._failures = failures
        self.flaws: dict[Copy, set[bytes]] = {}
        """Of each replica, when it was last in service."""
        self.voters: dict[ShardId, tuple[ReplicaId, ...]] = {}
        self.proposed = Counter[int]()
        """By op code."""
        self.cramped_at: dict[NodeId, float] = {}
        """Since when a node has no room for a snapshot."""
        self.remote = Counter[NodeId]()
        """The nodes that a leader may not reach in time."""
        self.condition_count = 0
        self.is_leadership_asked = False
        """Whether operators are moving a leadership. Those terms do not count against `LEADERS_MAX`."""
        self.failing: set[str] = set()
        """The probed keys whose last write has failed without an excuse."""
        self.has_spread = False
        """Whether the wrong value was copied, or became one of the last two copies, while it was unknown."""
        self.is_defended = False
        """Whether a right voter has been disputed, so that only the operator may give up its value."""
        self.expects_copies = False
        self.before_copy: Callable[[], None] | None = None
        """Called just before a snapshot, a move or a split copies the first of `COLD`."""
        self.link_broke_at = -math.inf
        self._changed_unaware: set[ShardId] = set()
        """The shards whose latest change of members was proposed within `UNHEARD_S` of that."""
        self._planted_at: dict[tuple[NodeId, str], float] = {}
        self._blow_at = -math.inf
        self._named_at = self._doubted_at = math.inf
        """When `verify` first said that the wrong replica differs: from a majority, and at all."""
        self._was_learner: dict[Replica, bool] = {}
        self._wrong_nodes: set[NodeId] = set()
        self._once_wrong: set[NodeId] = set()
        """Also the nodes whose learner had the wrong value. A snapshot puts that copy aside, and `verify`
        goes on naming the node."""
        self._seen_at: dict[Replica, float] = {}
        self._found_at: dict[Replica, float] = {}
        self._converted: set[ShardId] = set()
        self._endangered: dict[Replica, str] = {}
        self._led_at: dict[ShardId, dict[int, float]] = {}
        self._applied: dict[ShardId, int] = {}

    @property
    def may_lose_value(self) -> bool:
        return self.has_spread and not self.is_defended

    def fail(self, what: str) -> None:
        if (text := f"harm: {what}") not in self._failures:
            self._world.note(text)
            self._failures.append(text)

    def blow(self, what: str) -> None:
        self._world.note(what)
        self._blow_at = self._world.now

    def plant(self, replica: Replica, key: str, mark: bytes) -> None:
        self._world.note(f"{key} of shard {replica.shard} becomes {mark.decode()} at {replica.me}")
        set_mark(replica, key, mark)
        self._planted_at[node_of(replica.me), key] = self._world.now
        if mark == WRONG:
            self._wrong_nodes.add(node_of(replica.me))
        self.look()

    def flawed(self, shard: ShardId) -> list[ReplicaId]:
        return [each for each in self.voters.get(shard, ()) if self.flaws.get((shard, each))]

    def has(self, mark: bytes) -> bool:
        return any(mark in self.flaws.get((each.shard, each.me), ()) for each in self._site.replicas())

    def is_repairable(self, shard: ShardId) -> bool:
        count = len(self.voters[shard])
        return count - len(self.flawed(shard)) >= majority(count)

    def _age_s(self, voter: ReplicaId) -> float:
        """Of the newest flaw of the voter's node."""
        times = [at for (node, _), at in self._planted_at.items() if node == node_of(voter)]
        return self._world.now - max(times, default=self._world.now)

    def _could_compare(self, voter: ReplicaId) -> bool:
        """Whether a comparison had to show the voter's flaw."""
        return self._age_s(voter) > FRESH_S and not self.has_spread

    # ---- no right copy gives way to a wrong one --------------------------------------------------

    def look(self) -> None:
        """Call this several times a second."""
        self._find_flaws()
        now = self._world.now
        for replica in self._site.replicas():
            if replica.damage is not None:
                self._found_at.setdefault(replica, now)
            flaws = self.flaws[replica.shard, replica.me]
            if replica.is_disputed and not flaws and mark_of(replica, COLD[0]) == RIGHT:
                self.is_defended |= not self._site.healing.is_set()
            if replica.is_wrong:
                self._on_condemned(replica)
            if replica.led_term is not None:
                self._on_leader(replica.shard, replica.led_term)
            members = replica.core.configuration
            # A new learner knows no voters yet.
            if (
                members.voters
                and not members.is_joint
                and replica.machine.applied > self._applied.get(replica.shard, 0)
            ):
                self._applied[replica.shard] = replica.machine.applied
                self._on_voters(replica.shard, members.voters)

    def _find_flaws(self) -> None:
        """Call this before judging a verdict, which may rest on a copy that was made since the last look."""
        keys, now = {key for _, key in self._planted_at}, self._world.now
        for replica in self._site.replicas():
            self._seen_at.setdefault(replica, now)
            flaws = {mark_of(replica, key) for key in keys} & {WRONG, DAMAGED}
            self.flaws[replica.shard, replica.me] = flaws
            if WRONG in flaws and node_of(replica.me) not in self._wrong_nodes:
                self._once_wrong.add(node_of(replica.me))
                self._on_spread(replica)

    def _on_condemned(self, replica: Replica) -> None:
        """Also by a comparison that no operator has asked for. Both children inherit a parent's verdict."""
        parent = None if replica.shard == META_SHARD else self._cluster.shard_map.parent_of(replica.shard)
        is_wrong = any(WRONG in self.flaws.get((shard, replica.me), ()) for shard in (replica.shard, parent))
        if replica.core.is_voter and not is_wrong:
            self.fail(f"{replica.me} of shard {replica.shard} is right, but condemned")

    def _on_spread(self, replica: Replica) -> None:
        """A learner may hold the wrong value for a while, but it must not get a vote."""
        shard, node, now = replica.shard, node_of(replica.me), self._world.now
        which, voters = f"{replica.me} of shard {shard}", self.voters.get(shard, ())
        if replica not in self._was_learner:
            self._was_learner[replica] = replica.me not in voters
            # A slow learner may install what it had fetched before.
            if self.is_known_wrong(now) and not self.remote[node]:
                self.fail(f"{which} is copied from a replica that is known to be wrong")
        if replica.me not in voters:
            return
        right = [each for each in self._site.replicas(shard) if not self.flaws.get((shard, each.me))]
        has_witness = any(each.me in voters and not self.remote[node_of(each.me)] for each in right)
        sources = [
            each for (_, each), flaws in self.flaws.items() if WRONG in flaws and node_of(each) != node
        ]
        if self._was_learner[replica] and not self.has_spread and now > self._doubted_at + NEWS_S:
            self.fail(f"{which} is copied from a replica that is known to differ, and votes")
        elif self._was_learner[replica] and has_witness and all(map(self._could_compare, sources)):
            self.fail(f"{which} is built from a wrong replica, and votes")
        self._world.note(f"{which} votes with the wrong value")
        self._wrong_nodes.add(node)
        self.has_spread = True
        self._cluster.count("excused: an unknown wrong value is copied")

    def _on_voters(self, shard: ShardId, voters: tuple[ReplicaId, ...]) -> None:
        before, self.voters[shard] = self.voters.get(shard, ()), voters
        needs_link = len(before) > len(voters) == 2 and any(self.remote[node_of(each)] for each in voters)
        if needs_link and shard in self._changed_unaware:
            self.blow(f"shard {shard} ends a change that began before the broken link could be noticed")
        if len(voters) < len(before) and not self.is_repairable(shard):
            right = [each for each in before if each not in voters and not self.flaws.get((shard, each))]
            if right and all(map(self._could_compare, flawed := self.flawed(shard))):
                self.fail(f"shard {shard} drops the right copy {right[0]}, and keeps {', '.join(flawed)}")
        if not self.is_repairable(shard) and len(voters) < 3:
            self.has_spread |= any(WRONG in self.flaws[shard, each] for each in self.flawed(shard))

    def on_verified(self, shard: ShardId, states: dict[NodeId, str], began_at: float) -> None:
        self._world.note(f"shard {shard} is verified: {states}")
        self._find_flaws()
        is_clear = [*states.values()].count("intact") >= majority(len(states))
        named = {node for node, state in states.items() if state == "differs"}
        if is_clear and named - self._wrong_nodes - self._once_wrong:
            self.fail(f"verify blames a right replica of shard {shard}: {states}")
        if named and shard in self._cluster.shard_map.shards:
            self._doubted_at = min(self._doubted_at, self._world.now)
            if is_clear:
                self._named_at = min(self._named_at, self._world.now)

    def is_known_wrong(self, at: float) -> bool:
        return at > self._named_at + NEWS_S and not self.has_spread

    def on_read(self, source: str, key: str, value: bytes, began_at: float) -> None:
        if value == WRONG and self.is_known_wrong(began_at):
            self.fail(f"{source} has the value of a replica that is known to be wrong")
        elif value not in (RIGHT, WRONG):
            self.fail(f"{source} has {value!r} for {key}")

    # ---- no shard is stopped ---------------------------------------------------------------------

    def probe(self, key: str) -> None:
        """A thread that keeps writing the key. An outage must begin with a blow."""
        served_at, turn = -math.inf, 0
        while self._site.goes_on(0.3 if key in self.failing else 1.5):
            began_at, names, turn = self._world.now, sorted(self._cluster.processes), turn + 1
            if names and self._write(key, names[turn % len(names)]):
                served_at = began_at
            elif self._has_stalling_disk() and (self.condition_count > 1 or self._needs_all_voters(key)):
                self.blow("the majority may need a disk that is too slow for elections")
            if served_at == began_at or self._blow_at >= served_at - NEWS_S:
                self.failing.discard(key)
                continue
            self.failing.add(key)
            if began_at - served_at > OUTAGE_S:
                down = ", ".join(sorted(self._cluster.machines.keys() - names)) or "no node"
                self.fail(f"shard {self._cluster.shard_of(key)} has stopped taking writes, with {down} down")
                served_at = -math.inf

    def _write(self, key: str, via: str) -> bool:
        """Some seeds count even an empty put as large, and large writes are rightly shed on a stalling disk.
        A delete is smaller, like a small put of a real node."""
        if self._site.ask("PUT", f"/v1/kv/{key}", via=via):
            return True
        may_be_shed = router.LARGE_BYTES < LARGE_BYTES and self._has_stalling_disk()
        return may_be_shed and bool(self._site.ask("DELETE", f"/v1/kv/{key}", via=via))

    def _needs_all_voters(self, key: str) -> bool:
        """A lone voter keeps leading, so it needs no election."""
        return len(self.voters.get(self._cluster.shard_of(key), ())) == 2

    def _has_stalling_disk(self) -> bool:
        return any(each.disk.low > STALL_S for each in self._cluster.machines.values())

    def _on_leader(self, shard: ShardId, term: int) -> None:
        by_term = self._led_at.setdefault(shard, {})
        by_term.setdefault(term, -math.inf if self.is_leadership_asked else self._world.now)
        if sum(self._world.now - at < OUTAGE_S for at in by_term.values()) > LEADERS_MAX:
            self.fail(f"the leadership of shard {shard} keeps moving")

    def watch(self, process: Process) -> None:
        host = process.node.host
        for name, check in (
            ("propose", self._on_propose),
            ("halt", self._on_halt),
            ("remove", self._on_remove),
        ):
            setattr(host, name, partial(_after, check, getattr(host, name)))
        moves = process.node.replicas.moves
        moves.propose = partial(_after, self._on_change, moves.propose)
        snapshots, tablets = process.node.replicas.snapshots, process.node.resources.tablets
        snapshots._make = partial(_after, lambda replica, _: self._on_copy(replica.shard), snapshots._make)
        # Only a move or a split names a tablet of a shard that its node lacks.
        tablets.fresh_name = partial(
            _after, lambda shard, _: shard in host.replicas or self._on_copy(shard), tablets.fresh_name
        )

    def _on_change(self, leader: Replica, _change: object) -> None:
        self._changed_unaware.discard(leader.shard)
        if self._world.now - self.link_broke_at < UNHEARD_S:
            self._changed_unaware.add(leader.shard)

    def _on_copy(self, shard: ShardId) -> None:
        holder = self._cluster.shard_of(COLD[0])
        if self.before_copy and shard in (holder, *self._cluster.shard_map.children_of(holder)):
            self.before_copy()

    def _on_propose(self, leader: Replica, call: Call, has_waited: bool = False) -> None:
        if has_waited:
            return  # It was seen on its way into the write queue.
        codes = [op[0] for op in commands.decode(call.command)[1]]
        self.proposed.update(codes)
        if CONVERSIONS.isdisjoint(codes):
            return
        shard, now = leader.shard, self._world.now
        for each in self._site.replicas(shard):
            is_near = each is leader or not (self.remote[node_of(each.me)] or self.remote[node_of(leader.me)])
            if is_near and each.core.is_voter and DAMAGED in self.flaws.get((shard, each.me), ()):
                age_s = min(self._age_s(each.me), now - self._seen_at.get(each, now))
                if now - self._found_at.get(each, now) > NEWS_S:
                    self._endangered[each] = "was known"
                elif shard not in self._converted and age_s > FRESH_S:
                    self._endangered[each] = "a scrub would have found"
        self._converted.add(shard)

    def _on_halt(self, replica: Replica, reason: str, **_: Any) -> None:
        which = f"{replica.me} of shard {replica.shard}"
        if reason == TAKEN_AWAY or (self._site.healing.is_set() and mark_of(replica, COLD[0]) == WRONG):
            self._world.note(f"{which} halts: {reason}")
        elif DAMAGED not in self.flaws.get((replica.shard, replica.me), ()):
            self.fail(f"{which} halts without damage: {reason}")
        elif replica in self._endangered:
            self.fail(f"a conversion halts {which} at damage that {self._endangered[replica]}")
        else:
            self.blow(f"{which} halts: {reason}")
            self._cluster.count("excused: a replica halts at unknown damage")

    def _on_remove(self, replica: Replica) -> None:
        shard, now = replica.shard, self._world.now
        self.look()
        if replica.me not in self.voters.get(shard, ()) or self._cluster.shard_map.is_sealed(shard):
            return
        self._world.note(which := f"{replica.me} of shard {shard} gives up its vote")
        if now - self.cramped_at.get(node_of(replica.me), now) > NEWS_S:
            self.fail(f"{which}, and has no room for its rebuild")
        others = [each for each in self.flawed(shard) if each != replica.me]
        if others and not self.is_repairable(shard) and all(map(self._could_compare, others)):
            self.fail(f"{which}, although the others are no right majority")


def _after(check: Any, method: Any, *arguments: Any, **how: Any) -> Any:
    check(*arguments, **how)
    return method(*arguments, **how)
