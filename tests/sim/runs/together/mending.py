"""After the healing, comparisons and `doctor`'s advice must suffice to make the cluster whole."""

from kvstore.node.features import SUPPORTED
from kvstore.node.replication.replica import Replica
from kvstore.node.snapshots.contradictions import SUFFIX
from kvstore.types import ShardId, node_of
from tests.sim.runs.cluster_changes import debris
from tests.sim.runs.together.harm import COLD, TAKEN_AWAY
from tests.sim.runs.together.people import Advice
from tests.sim.runs.together.work import verify
from tests.sim.stages.splits import unfinished_splits
from tests.sim.world.bad_blocks import DAMAGED, RIGHT, WRONG, mark_of, set_mark
from tests.sim.world.threads import sleep

MEND_S = 150.0
UNDECIDED_ROUNDS = 6
"""After this many rounds in which `doctor` leaves a dispute to the operator, the operator decides."""


class Mending(Advice):
    needs_recovery = False
    """Whether only `cluster recover` would help, which `--bad-day` tests."""

    def run(self) -> None:
        until, undecided_count = self.world.now + MEND_S, 0
        while self._unmended() and self.world.now < until:
            for shard in sorted({each.shard for each in self._held()} & self.harm.voters.keys()):
                if not self.harm.is_repairable(shard):
                    self._undo_damage(shard)
            if "you must decide" in (advice := self.follow()):
                undecided_count += 1
            else:
                undecided_count = 0
                if not self.cluster.config.storage.scrub_compares:
                    verify(self.site, self.harm)
            if undecided_count == UNDECIDED_ROUNDS:
                self._trust() if "--trust" in advice else self._take_away()
                undecided_count = 0
            self._rebuild_without_a_right_majority()
            if self.needs_recovery:
                return
            sleep(2.0)
        for each in self._unmended():
            self.harm.fail(f"long after the healing, {each}")
        self._drop_contradicted()

    def _drop_contradicted(self) -> None:
        """`cluster verify` fails until the operator has dropped the tablets that snapshots contradicted."""
        for name, machine in sorted(self.cluster.machines.items()):
            copies = machine.files.list("/data/aside") if machine.files.exists("/data/aside") else []
            for each in (each for each in copies if each.endswith(SUFFIX)):
                self.world.note(f"the operator drops {each} at {name}")
                self.cluster.count("a snapshot contradicts a tablet")
                machine.files.remove_tree(f"/data/aside/{each}")

    def _trust(self) -> None:
        """Decides for a right voter. If none can be compared, its value would have to be imported again."""
        for leader in self.site.leaders():
            voters = [
                each
                for each in self.site.replicas(leader.shard)
                if each.me in leader.core.configuration.voters
            ]
            current = [each for each in voters if each.core.last_index >= leader.core.first_index - 1]
            readable = [each for each in current if not each.damage]
            if any(each.is_disputed for each in readable):
                chosen = min(readable, key=lambda each: mark_of(each, COLD[0]) == WRONG)
                self.world.note(f"the operator trusts {chosen.me} of shard {chosen.shard}")
                self.cluster.count("excused: a dispute needs a decision")
                if mark_of(chosen, COLD[0]) == WRONG:
                    self.cluster.count("excused: no right side of a dispute can be compared")
                    self.harm.is_defended, self.harm.has_spread = False, True
                answer, target = {"run": None, "replicas": None}, f"/v1/shards/{leader.shard}/verify"
                while answer and not answer["replicas"]:
                    answer = self.site.json(
                        "POST", target, {"run": answer["run"], "trust": node_of(chosen.me)}
                    )

    def _rebuild_without_a_right_majority(self) -> None:
        for shard, voters in list(self.harm.voters.items()):
            wrong = [each.me for each in self.site.replicas(shard) if each.is_wrong and each.me in voters]
            if 2 * len(wrong) >= len(voters) > 2:
                self.site.ask(
                    "POST", f"/v1/shards/{shard}/rebuild", {"node": node_of(self.rng.choice(wrong))}
                )

    def _take_away(self) -> None:
        """Takes the wrong tablets away, and the disputed ones that need a snapshot, as the manual says."""
        voters = [each for each in self._held() if each.me in self.harm.voters.get(each.shard, ())]
        if not (wrong := [each for each in voters if mark_of(each, COLD[0]) == WRONG]):
            return
        shard = self.cluster.shard_of(COLD[0])
        first = min((each.core.first_index for each in self.site.leaders() if each.shard == shard), default=0)
        disputed = (each for each in voters if each.shard == shard and each.is_disputed and each not in wrong)
        wrong += [each for each in disputed if each.core.log.last_index < first - 1]
        right_count = sum(each.shard == shard and each not in wrong for each in voters)
        self.needs_recovery = 2 * right_count <= len(self.harm.voters[shard])
        self.cluster.count(f"excused: a dispute needs a {'recovery' if self.needs_recovery else 'decision'}")
        for each in () if self.needs_recovery else wrong:
            node = self.cluster.processes[node_of(each.me)].node
            node.integrity.scrubber.findings.of(each).differs = False
            node.integrity.scrubber.findings.save()
            if each in self.site.replicas():
                node.host.halt(each, TAKEN_AWAY, is_lost=True)

    def _unmended(self) -> list[str]:
        nodes = {name: each.node for name, each in self.cluster.processes.items()}
        wanted = max(each.cluster_map.splits.wanted for each in nodes.values())
        problems = {
            "a replica is wrong": {RIGHT, WRONG} <= self.site.marks(COLD[0]),
            "a replica is damaged": self.harm.has(DAMAGED) or any(each.damage for each in self._held()),
            "a replica is quarantined": any(each.host.damaged for each in nodes.values()),
            "the level is not raised": self.site.levels() != {SUPPORTED},
            "the replication is not reached": self.site.is_resizing(),
            "a conversion is unfinished": any(each.disk.layouts.conversions for each in nodes.values()),
        }
        splits = unfinished_splits(self.cluster, max(wanted, self.cluster.shard_map.count))
        return [*filter(problems.get, problems), *splits, *debris(self.cluster)]

    def _held(self) -> list[Replica]:
        halted = (
            each
            for process in self.cluster.processes.values()
            for each in process.node.replicas.quarantine.halted()
        )
        return [*self.site.replicas(), *halted]

    def _undo_damage(self, shard: ShardId) -> None:
        """Without a right majority only a backup would help. The run goes on as if the damage had been in the
        machines' memory, so that all other checks still apply."""
        for replica in self._held():
            for key in COLD if replica.shard == shard else ():
                if mark_of(replica, key) == DAMAGED:
                    self.world.note(f"shard {shard} has no right majority: {replica.me} becomes readable")
                    self.cluster.count("excused: no right majority is left")
                    set_mark(replica, key, RIGHT)
                    self.site.restart(node_of(replica.me))
