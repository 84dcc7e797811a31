"""The invariants of one core and of a group. Tests and the simulator check them after each step.

`check(core, previous)` compares one core with its state one step earlier. `check_cluster(cores, history)`
compares cores with each other and with the group's history: the leader of each term, the entry at each
(index, term), and the committed entries. The cost of both is about proportional to the changes.

Names follow figure 3 of the Raft paper where possible. A violation is always a bug in `kvstore.raft`.
"""

from collections.abc import Iterable
from typing import NamedTuple

from kvstore.raft import membership
from kvstore.raft.core import Core
from kvstore.raft.messages import Configuration, Entry
from kvstore.raft.progress import ProgressState
from kvstore.raft.role import Role
from kvstore.types import LogIndex, ReplicaId, Term


class InvariantViolated(AssertionError):
    """An invariant does not hold. The message names the invariant, the replica and its state."""


class View(NamedTuple):
    """A record of one core's state, with which the next `check` compares that core."""

    term: Term
    vote: ReplicaId | None
    role: Role
    leader: ReplicaId | None
    commit: LogIndex
    applied: LogIndex
    last_index: LogIndex
    base_index: LogIndex
    truncations: int
    round: int
    lease_forbidden: bool
    configuration: Configuration


def _claim(holds: bool, core: Core, claim: str, *details: object) -> None:
    """`details` fill the braces of `claim`, but only on failure: a large entry is slow to format."""
    if not holds:
        log, claim = core.log, claim.format(*details)
        raise InvariantViolated(
            f"{claim}: {core.me} {core.role.value} term={core.term} vote={core.vote} leader={core.leader} "
            f"base={log.base_index} applied={core.applied_index} emitted={core.emitted} commit={core.commit} "
            f"synced={log.synced} taken={log.taken} last={log.last_index}/{log.last_term}"
        )


def check(core: Core, previous: View | None = None) -> View:
    """Check one core, alone and against its `previous` view; return the view for the next check.

    A restarted core has no previous view.

    Raises:
        InvariantViolated: a claim does not hold.
    """
    _check_cursors(core)
    _check_log(core, previous)
    _check_role(core)
    if core.is_leader:
        _check_leader(core)
    if previous is not None:
        _check_step(core, previous)
    # A joining replica has no configuration until it has applied one.
    is_known = core.configuration != Configuration()
    if is_known and (previous is None or previous.configuration != core.configuration):
        membership.validate(core.configuration)
    log = core.log
    return View(
        term=core.term,
        vote=core.vote,
        role=core.role,
        leader=core.leader,
        commit=core.commit,
        applied=core.applied_index,
        last_index=log.last_index,
        base_index=log.base_index,
        truncations=log.truncations,
        round=core.round,
        lease_forbidden=core.lease_forbidden,
        configuration=core.configuration,
    )


def _check_cursors(core: Core) -> None:
    log = core.log
    is_installing = core.applied_index < log.base_index
    _claim(core.commit <= log.last_index, core, "nothing is committed that the log does not hold")
    _claim(core.applied_index <= core.emitted <= core.commit, core, "only committed entries are applied")
    _claim(log.base_index <= core.emitted, core, "only entries handed out to apply are compacted")
    _claim(log.base_index <= log.evicted_index <= core.commit, core, "only committed entries are evicted")
    _claim(log.taken <= log.last_index, core, "no more is taken than there is")
    if is_installing:
        _claim(
            core.pending_install is not None or any(flight.installed for flight in log.flights),
            core,
            "the log starts above what is applied only while a snapshot is being installed",
        )
    else:
        _claim(core.emitted <= log.synced, core, "no replica applies past its own synced index")
        _claim(log.evicted_index <= log.synced, core, "only entries on the disk are evicted")
        _claim(log.synced <= log.taken, core, "nothing is synced that was not taken")
    numbers = [flight.number for flight in log.flights]
    _claim(numbers == sorted(set(numbers)), core, "writes land in the order they were taken")
    _claim(
        all(flight.last_index <= log.last_index for flight in log.flights),
        core,
        "a write in flight covers no entry that was truncated since",
    )


def _check_log(core: Core, previous: View | None) -> None:
    """Check that indexes have no gaps and terms never decrease. Skips the entries checked before."""
    log = core.log
    start = log.evicted_index
    if previous is not None and previous.truncations == log.truncations:
        start = max(start, LogIndex(previous.last_index - 1))
    index, term = start, log.term_at(start)
    _claim(term is not None, core, "the term at the base is known")
    for entry in log.between(start, log.last_index):
        index = LogIndex(index + 1)
        _claim(entry.index == index, core, "entry {} stands at its index", entry.index)
        _claim(term is None or entry.term >= term, core, "terms do not fall at {}", entry.index)
        term = entry.term
    _claim(log.last_term <= core.term, core, "no entry is of a term that has not begun here")
    changes = log.unapplied_configurations
    _claim(all(index > core.applied_index for index in changes), core, "an applied change is in force")
    _claim(len(changes) < 2 or changes[-2] <= core.commit, core, "one change of members at a time")


def _check_role(core: Core) -> None:
    _claim(core.is_leader == (core.role is Role.LEADER), core, "the leader knows its role")
    _claim((core.leader == core.me) == core.is_leader, core, "only the leader names itself as leader")
    if core.role in (Role.PRE_CANDIDATE, Role.CANDIDATE):
        _claim(core.leader is None, core, "a candidate has no leader")
    if core.role in (Role.CANDIDATE, Role.LEADER):
        _claim(core.vote == core.me, core, "a candidate or leader voted for itself")
    if core.is_fresh:
        _claim(core.role is Role.FOLLOWER, core, "a fresh replica does not campaign")
    if not core.is_leader:
        _claim(not core.progress and not core.peers, core, "only a leader tracks its peers")
        _claim(not core.reads, core, "reads wait only at a leader")
        _claim(core.transfer_target is None, core, "only a leader hands over")


def _check_leader(core: Core) -> None:
    log = core.log
    _claim(core.term_start <= log.last_index, core, "a leader's term starts with an entry of its own")
    _claim(
        log.base_index >= core.term_start or log.term_at(core.term_start) == core.term, core, "… of its term"
    )
    _claim(set(core.progress) == {*core.configuration.members(), core.me}, core, "every member is tracked")
    _claim(core.own_progress.match <= log.synced, core, "a leader counts itself only up to its own disk")
    _claim(core.confirmed_round <= core.round, core, "no round is confirmed before it is opened")
    _claim(
        core.transfer_target is None or core.transfer_target in core.configuration.voters,
        core,
        "the transferee is a voter",
    )
    uncommitted = sum(len(entry.payload) for entry in log.between(core.commit, log.last_index))
    _claim(core.uncommitted_bytes == uncommitted, core, "uncommitted bytes are {}", uncommitted)
    _claim(not core.quiet or not core.reads, core, "a quiet leader keeps no read waiting")
    for peer in core.progress.values():
        _claim(
            peer.match < peer.next <= log.last_index + 1 or peer is core.own_progress, core, "match < next"
        )
        _claim(peer.match <= log.last_index, core, "no peer matches beyond the leader's log")
        _claim(peer.round <= core.round, core, "no answer is to a round that was not opened")
        _claim(peer.inflight_bytes == sum(size for _, size, _ in peer.inflight), core, "window bytes add up")
        _claim(len(peer.inflight) <= core.settings.inflight_messages_max, core, "the window is kept")
        _claim(
            peer.state is ProgressState.REPLICATE or not peer.inflight, core, "only replication has a window"
        )


def _check_step(core: Core, previous: View) -> None:
    log = core.log
    _claim(core.term >= previous.term, core, "terms only grow, was {}", previous.term)
    _claim(core.commit >= previous.commit, core, "commit only grows, was {}", previous.commit)
    _claim(core.applied_index >= previous.applied, core, "applied only grows, was {}", previous.applied)
    _claim(log.base_index >= previous.base_index, core, "the base only rises, was {}", previous.base_index)
    if core.term != previous.term:
        return
    _claim(previous.vote in (None, core.vote), core, "one vote per term, was {}", previous.vote)
    _claim(
        core.leader is None or previous.leader in (None, core.leader),
        core,
        "one leader per term, was {}",
        previous.leader,
    )
    if not core.is_leader or previous.role is not Role.LEADER:
        return
    _claim(log.truncations == previous.truncations, core, "Leader Append-Only")
    _claim(core.round >= previous.round, core, "rounds only grow")
    _claim(
        core.lease_forbidden or not previous.lease_forbidden, core, "a lease given up stays so for the term"
    )
    if core.commit > previous.commit:
        _claim(core.commit >= core.term_start, core, "only entries of the own term commit by counting")


class _Seen(NamedTuple):
    core: Core
    truncations: int
    checked_to: LogIndex
    commit_checked_to: LogIndex


class ClusterHistory:
    """The leaders and entries seen in one group so far, across all restarts of its members."""

    def __init__(self) -> None:
        self.leaders: dict[Term, ReplicaId] = {}
        self.entries: dict[tuple[LogIndex, Term], tuple[Term | None, Entry]] = {}
        """Every entry seen so far, by (index, term). The value is the previous entry's term and the entry."""
        self.committed: dict[LogIndex, tuple[Term, Entry]] = {}
        """Every committed entry, by index. The value is the term in which it was first seen committed, and
        the entry."""
        self._seen: dict[ReplicaId, _Seen] = {}

    def check(self, core: Core) -> None:
        seen = self._seen.get(core.me)
        log = core.log
        entries_from = commit_from = log.evicted_index
        if seen is not None and seen.core is core:
            commit_from = max(commit_from, seen.commit_checked_to)
            if seen.truncations == log.truncations:
                entries_from = max(entries_from, seen.checked_to)
        self._check_log_matching(core, entries_from)
        if core.is_leader and self.leaders.get(core.term) != core.me:
            self._check_election(core)
        self._check_committed(core, commit_from)
        self._seen[core.me] = _Seen(core, log.truncations, log.last_index, core.commit)

    def _check_log_matching(self, core: Core, start: LogIndex) -> None:
        """Check Log Matching: two logs that share an (index, term) are equal up to that entry. By induction
        it is enough to check that each entry has the same content and the same preceding term in every log.
        """
        log = core.log
        term_before = log.term_at(start)
        for entry in log.between(start, log.last_index):
            here = (term_before, entry)
            known = self.entries.setdefault((entry.index, entry.term), here)
            _claim(known == here, core, "Log Matching at {}, known as {}, here {}", entry.index, known, here)
            term_before = entry.term

    def _check_election(self, core: Core) -> None:
        _claim(core.term not in self.leaders, core, "Election Safety, also {}", self.leaders.get(core.term))
        self.leaders[core.term] = core.me
        log = core.log
        for index, (commit_term, known) in self.committed.items():
            # A candidate can win its term late, after a higher term has already committed entries. So a
            # leader need only have the entries that were committed in terms below its own.
            if commit_term < core.term and index > log.base_index:
                holds = log.matches(index, known.term) and (
                    index <= log.evicted_index or log.entry(index) == known
                )
                _claim(holds, core, "Leader Completeness at {}, committed in term {}", index, commit_term)

    def _check_committed(self, core: Core, start: LogIndex) -> None:
        if core.commit <= start:
            return
        for entry in core.log.between(start, core.commit):
            _, known = self.committed.setdefault(entry.index, (core.term, entry))
            _claim(known == entry, core, "State Machine Safety at {}: {} and {}", entry.index, known, entry)


def check_cluster(cores: Iterable[Core], history: ClusterHistory | None = None) -> ClusterHistory:
    """Check the living cores of one group against each other and against `history`, which is extended.

    Raises:
        InvariantViolated: a claim does not hold.
    """
    history = history if history is not None else ClusterHistory()
    for core in sorted(cores, key=lambda core: core.me):
        history.check(core)
    return history
