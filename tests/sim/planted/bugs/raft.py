"""Bugs in consensus: reads, leases, votes, promises, members."""

from collections.abc import Iterator
from typing import Any
from unittest.mock import patch

from msgspec.structs import replace

from kvstore.base.runtime import batching
from kvstore.node.disk.tablets import Tablets
from kvstore.node.replication.host import Host
from kvstore.node.replication.replica import Replica
from kvstore.node.replication.routing.router import Router
from kvstore.node.replication.succession import Succession
from kvstore.raft import candidate, leader, quorum, replication, rounds
from kvstore.raft.core import Core
from kvstore.raft.messages import AppendReply, HardState
from kvstore.raft.rounds import confirm_rounds
from kvstore.store.machine import Machine
from kvstore.types import LogIndex
from kvstore.wal import HardStateRecord
from kvstore.wal.segment import Segment
from tests.sim.planted.plant import planted
from tests.sim.runs.aim import Aim

SHORTCUTS = "tests/sim/stories/replication/test_shortcuts.py::"
READS = "tests/sim/stories/pitfalls/test_reads.py::"
ELECTIONS = "tests/sim/stories/pitfalls/test_elections.py::"
DISKS = "tests/sim/stories/pitfalls/test_disks.py::"

# --- 2, 16: which configuration is in force


@planted(
    2,
    "a restart takes the members from the creation record, not from the tablet",
    aim=Aim(faults=("members", "kill"), clients=("groups",), keeps_little=True),
)
def configuration_of_creation_after_restart() -> Iterator[None]:
    check = Tablets._check_or_bootstrap

    def forget(machine: Machine, replica: Any) -> None:
        check(machine, replica)
        if replica.created.configuration.voters:
            machine.configuration = replica.created.configuration

    with patch.object(Tablets, "_check_or_bootstrap", staticmethod(forget)):
        yield


@planted(
    16,
    "an installed snapshot does not bring its configuration",
    aim=Aim(faults=("move",), clients=("registers",), keeps_little=True, nodes=4),
)
def snapshot_without_configuration() -> Iterator[None]:
    def installed(self: Core, meta: Any) -> None:
        if meta.index > self.applied_index:
            self.applied_index = meta.index

    with patch.object(Core, "_installed", installed):
        yield


# --- 5, 6: reads


@planted(
    5,
    "a leader serves reads before it has committed in its term",
    shown_by=READS + "test_pitfall_05_a_lagging_new_leader_answers_reads_only_after_its_first_commit",
    sign="stale read at a leader that had committed nothing",
)
def read_before_first_commit() -> Iterator[None]:
    flush = replication.flush

    def early(core: Core) -> None:
        start, core.term_start = core.term_start, LogIndex(0)
        flush(core)
        core.term_start = start

    with patch.object(replication, "flush", early):
        yield


@planted(
    6,
    "a leader serves reads without asking a quorum whether it still leads",
    aim=Aim(faults=("transfer_and_cut",), clients=("probers",), fault_s=3),
)
def read_without_quorum() -> Iterator[None]:
    flush = replication.flush

    def alone(core: Core) -> None:
        flush(core)
        if core.reads:
            core.reads_ready.extend(core.reads.confirm(core.round))

    with patch.object(replication, "flush", alone):
        yield


@planted(
    6,
    "a follower serves a read before it has applied the confirmed index",
    aim=Aim(faults=("slow_disk",), clients=("registers",), fault_s=2),
)
def read_below_confirmed_index() -> Iterator[None]:
    answer = Replica.answer_indexed_reads

    def at_once(self: Replica, has_time: Any) -> bool:
        self.reads.indexed = [(LogIndex(0), calls) for _index, calls in self.reads.indexed]
        return answer(self, has_time)

    with patch.object(Replica, "answer_indexed_reads", at_once):
        yield


@planted(
    6,
    "any follower's answer confirms a leader's reads, whatever its term",
    shown_by=SHORTCUTS + "test_followers_of_the_next_term_confirm_no_read_of_a_deposed_leader",
    sign="stale read",
)
def read_with_a_peer_of_any_term() -> Iterator[None]:
    index_with = rounds.index_with
    with patch.object(rounds, "index_with", lambda core, peer, term: index_with(core, peer, core.term)):
        yield


@planted(
    5,
    "a leader and one follower confirm reads before the leader has committed in its term",
    shown_by=SHORTCUTS + "test_a_follower_gets_no_read_index_before_its_leaders_first_commit",
    sign="stale read",
)
def read_with_a_peer_before_first_commit() -> Iterator[None]:
    def early(core: Core, peer: Any, term: Any) -> Any:
        return core.commit if peer in core.partners and term == core.term else None

    with patch.object(rounds, "index_with", early):
        yield


@planted(
    6,
    "a leader and one follower confirm reads in a group of any size",
    shown_by=SHORTCUTS + "test_two_of_five_that_are_cut_off_together_confirm_no_read",
    sign="stale read",
)
def read_with_any_peer() -> Iterator[None]:
    rebuild = leader.rebuild_progress

    def all_are_partners(core: Core) -> None:
        rebuild(core)
        core.partners = tuple(peer.replica for peer in core.peers)

    with patch.object(leader, "rebuild_progress", all_are_partners):
        yield


@planted(
    39,
    "a follower whose link to the leader breaks stops honouring the leader lease",
    shown_by=SHORTCUTS + "test_followers_honour_the_lease_when_their_links_are_reset",
    sign="stale read",
)
def broken_link_ends_the_promise() -> Iterator[None]:
    def at_once(self: Core, turn: int) -> None:
        # The voters still take turns, or a split vote could outlast the lease.
        soonest = self.elapsed + 2 + 2 * (self.rank_after(self.leader, turn) or 0)
        self.promise_left, self.election_timeout = 0, min(self.election_timeout, soonest)

    with patch.object(Core, "suspect_leader", at_once):
        yield


@planted(
    21,
    "a leader quiesces although it hears no quorum",
    shown_by=SHORTCUTS + "test_a_quiescent_leader_that_is_cut_off_steps_down",
    sign="it still leads",
)
def quiescent_without_a_quorum() -> Iterator[None]:
    with patch.object(leader, "try_quiesce", lambda core: core.quiet):
        yield


@planted(
    22,
    "writes wait for the previous batch without a timeout",
    shown_by=SHORTCUTS + "test_a_batch_that_is_stuck_in_one_shard_holds_up_no_other",
    sign="it is held up",
)
def batch_without_an_end() -> Iterator[None]:
    with patch.object(batching, "HOLD_S", 3600.0):
        yield


@planted(
    6,
    "a lease lasts as long as the leader believes that it leads",
    shown_by=READS + "test_pitfall_06_a_lease_runs_out_while_its_holder_sleeps",
    sign="stale read at a leader whose lease had run out",
)
def lease_never_ends() -> Iterator[None]:
    def holds(self: Replica, now: float) -> bool:
        return self.led_term is not None and self.lease.until > 0

    with patch.object(Replica, "holds_lease", holds):
        yield


@planted(
    6,
    "a lease counts from when the answers arrive, not from when the round was sent",
    shown_by=READS + "test_pitfall_06_a_late_answer_to_a_round_gives_no_new_lease",
    sign="stale read under a lease from a late answer",
)
def lease_from_receipt() -> Iterator[None]:
    receive = Host._on_raft

    def late(self: Host, node: Any, envelope: Any) -> None:
        if envelope.shard in self.replicas:
            lease = self.replicas[envelope.shard].lease
            for number, sent in lease.unanswered.items():
                lease.unanswered[number] = sent._replace(left_at=self.runtime.now())
        receive(self, node, envelope)

    with patch.object(Host, "_on_raft", late):
        yield


@planted(
    6,
    "a leader keeps its lease after transferring leadership",
    shown_by=READS + "test_pitfall_39_a_lease_stays_off_once_a_timeout_now_has_left",
    sign="stale read under a lease that came back",
)
def lease_kept_after_transfer() -> Iterator[None]:
    send = leader._send_timeout_now

    def keep(core: Core, target: Any) -> None:
        send(core, target)
        core.lease_forbidden = False

    with patch.object(leader, "_send_timeout_now", keep):
        yield


@planted(
    6,
    "a lease read does not wait until everything committed is applied",
    shown_by=READS + "test_pitfall_06_a_lease_read_waits_for_what_is_committed_but_not_applied",
    sign="stale read by lease",
)
def lease_read_before_apply() -> Iterator[None]:
    def serve(self: Router, replica: Replica, call: Any) -> bool:
        if not replica.holds_lease(self._now()):
            return False
        replica.serve(call)
        return True

    with patch.object(Router, "_serve_lease", serve):
        yield


@planted(
    6,
    "the answer to a node's heartbeat confirms the reads of each of its shards",
    shown_by=READS + "test_pitfall_30_a_node_that_is_alive_confirms_no_read_of_a_deposed_leader",
    sign="stale read confirmed by a node",
)
def beat_confirms_reads() -> Iterator[None]:
    hear = Core.hear_follower

    def confirm(self: Core, replica: Any) -> None:
        hear(self, replica)
        peer = self.progress.get(replica)
        if peer is not None:
            peer.round = self.round
            confirm_rounds(self)

    with patch.object(Core, "hear_follower", confirm):
        yield


@planted(
    6,
    "voters vote while they hear a leader, which breaks its lease",
    shown_by=ELECTIONS + "test_pitfall_21_a_node_that_cannot_see_the_leader_causes_no_election",
    sign="the leader was disturbed|a write found no leader",
)
def votes_while_leader_is_heard() -> Iterator[None]:
    with patch.object(candidate, "_is_bound", lambda core, message: False):
        yield


@planted(
    6,
    "a restarted voter may vote at once, though it may have supported a lease",
    shown_by=READS + "test_pitfall_39_a_restarted_node_votes_only_after_what_it_may_have_promised",
    sign="stale read under a lease whose supporter had voted",
)
def votes_right_after_restart() -> Iterator[None]:
    start = Core._start_clocks

    def unbound(self: Core) -> None:
        start(self)
        self.ticks = self.settings.election_ticks_min
        self.promise_left = 0

    with patch.object(Core, "_start_clocks", unbound):
        yield


# --- 7 to 11: durability


@planted(
    7,
    "a leader counts its own entries before they are synced",
    aim=Aim(faults=(), clients=("groups",), fault_s=1),
)
def leader_counts_unsynced() -> Iterator[None]:
    flush = replication.flush

    def count(core: Core) -> None:
        flush(core)
        if core.own_progress.match < core.last_index:
            core.own_progress.match = core.last_index
            leader.advance_commit(core)

    with patch.object(replication, "flush", count):
        yield


@planted(
    8,
    "entries of older terms commit by counting",
    shown_by=ELECTIONS
    + "test_pitfall_08_an_entry_of_an_older_term_is_shown_only_once_it_cannot_be_taken_back",
    sign="was shown and then taken back",
)
def commits_older_terms() -> Iterator[None]:
    def advance(core: Core) -> None:
        index = quorum.agreed([peer.match for peer in core.voter_progress])
        if core.outgoing_progress:
            index = min(index, quorum.agreed([peer.match for peer in core.outgoing_progress]))
        if index > core.commit:
            for entry in core.log.between(core.commit, index):
                core.uncommitted_bytes -= len(entry.payload)
            core.commit_to(LogIndex(index))
            core.settled_round = core.round
            core.flush_wanted = True

    with patch.object(leader, "advance_commit", advance):
        yield


@planted(9, "a vote is answered before it is synced", aim=Aim(faults=("transfer",), clients=(), fault_s=2))
def vote_before_sync() -> Iterator[None]:
    answer = candidate._answer

    def at_once(core: Core, message: Any, *, is_granted: bool) -> None:
        answer(core, message, is_granted=is_granted)
        core.messages_now.append(core.messages_after_sync.pop())

    with patch.object(candidate, "_answer", at_once):
        yield


@planted(
    9,
    "a candidate counts its own vote before it is synced",
    aim=Aim(faults=("transfer",), clients=(), fault_s=2),
)
def own_vote_before_sync() -> Iterator[None]:
    become, ask = Core.become_candidate, candidate._ask

    def count(self: Core) -> None:
        become(self)
        self.votes[self.me] = True

    def at_once(core: Core, term: Any, *, is_pre_vote: bool, is_transfer: bool) -> None:
        ask(core, term, is_pre_vote=is_pre_vote, is_transfer=is_transfer)
        core.messages_now += core.messages_after_sync
        core.messages_after_sync.clear()

    with patch.object(Core, "become_candidate", count), patch.object(candidate, "_ask", at_once):
        yield


@planted(9, "the vote is never written", aim=Aim(faults=("transfer",), clients=(), fault_s=2))
def vote_not_written() -> Iterator[None]:
    records = Host._records

    def forget(replica: Replica, ready: Any) -> list[Any]:
        return [
            HardStateRecord(each.shard, each.incarnation, each.term, None, each.commit)
            if isinstance(each, HardStateRecord)
            else each
            for each in records(replica, ready)
        ]

    with patch.object(Host, "_records", staticmethod(forget)):
        yield


@planted(
    9, "term and vote are forgotten by a restart", aim=Aim(faults=("kill",), clients=("groups",), fault_s=2)
)
def hard_state_lost() -> Iterator[None]:
    restore = Core._restore

    def forget(self: Core, restored: Any) -> None:
        forgotten = HardState(commit=restored.hard_state.commit)
        restore(self, replace(restored, hard_state=forgotten))

    with patch.object(Core, "_restore", forget):
        yield


@planted(10, "a follower acknowledges before its sync", aim=Aim(faults=(), clients=("groups",), fault_s=1))
def acknowledges_before_sync() -> Iterator[None]:
    persist = Host._persist

    def promise(self: Host, replica: Replica, ready: Any) -> None:
        waiting = ready.messages_after_sync
        self._post_raft(replica, [each for each in waiting if isinstance(each, AppendReply)])
        others = tuple(each for each in waiting if not isinstance(each, AppendReply))
        persist(self, replica, replace(ready, messages_after_sync=others))

    with patch.object(Host, "_persist", promise):
        yield


@planted(11, "a failed sync counts as successful", aim=Aim(faults=("fail_disk",), clients=("groups",)))
def failed_sync_ignored() -> Iterator[None]:
    append = Segment.append

    def ignore(self: Segment, content: bytes) -> None:
        offset = self.offset
        try:
            append(self, content)
        except OSError:
            self.offset = offset + len(content)

    with patch.object(Segment, "append", ignore):
        yield


# --- 19, 20: members


@planted(
    19,
    "in a joint configuration only the new half is asked",
    shown_by=ELECTIONS
    + "test_pitfall_19_a_leader_that_is_to_be_the_only_voter_commits_nothing_alone_before_that",
    sign="without the old majority",
)
def joint_quorum_of_new_half() -> Iterator[None]:
    rebuild, outcome = leader.rebuild_progress, quorum.vote_outcome

    def one_half(core: Core) -> None:
        rebuild(core)
        core.outgoing_progress = ()

    def new_half(configuration: Any, votes: Any) -> quorum.VoteOutcome:
        return outcome(type(configuration)(voters=configuration.voters), votes)

    with (
        patch.object(leader, "rebuild_progress", one_half),
        patch.object(quorum, "vote_outcome", new_half),
    ):
        yield


@planted(
    20,
    "a quarantined replica is hosted anyway",
    shown_by=DISKS + "test_pitfall_29_a_damaged_and_a_lagging_replica_do_not_elect_each_other",
    sign="was acknowledged and is gone",
)
def quarantine_ignored() -> Iterator[None]:
    from kvstore.node.parts.member import Member

    host = Member._host_replicas

    def trust(self: Member) -> None:
        for replica in self._replicas.opening.recovered.replicas.values():
            replica.quarantined = None
        host(self)

    with patch.object(Member, "_host_replicas", trust):
        yield


# --- 21, 22: leaders that block progress


@planted(
    21,
    "a leader that hears no quorum goes on leading",
    aim=Aim(faults=("limp: deaf",), clients=("groups",), fault_s=1),
)
def leader_without_quorum_stays() -> Iterator[None]:
    with patch.object(leader, "_check_quorum", lambda core: True):
        yield


@planted(
    22,
    "a leader whose disk hangs goes on leading",
    shown_by=DISKS + "test_pitfall_22_a_leader_whose_disk_hangs_makes_way",
    sign="another node leads",
)
def leader_with_hung_disk_stays() -> Iterator[None]:
    tick = leader.tick

    def patient(core: Core) -> None:
        flights, core.log.flights = core.log.flights, type(core.log.flights)()
        try:
            tick(core)
        finally:
            core.log.flights = flights

    with (
        patch.object(leader, "tick", patient),
        patch.object(Core, "give_way", lambda self: None),
        patch.object(Succession, "hand_over_if_slow", lambda self, replica: None),
    ):
        yield
