"""Elections: requesting, granting and counting votes (Raft 5.2, 5.4.1; thesis 9.6, 4.2.3).

A replica first holds a pre-vote: it asks whether it would win in the next term, without entering that term.

A voter refuses both votes and pre-votes for `election_ticks_min` after it has heard from a leader, because
that leader's read lease relies on no other leader being elected in that time. The exception is a leadership
transfer, for which the leader has given up its lease. The refusal outlasts a change of term: otherwise one
stray message of a higher term would free the voters while the lease still runs. The host may end the
refusal early if it knows that the lease is over (`Core.release`).

A voter also refuses for that long after its own start, even in a transfer. It may have heard from a leader
just before the restart.
"""

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from kvstore.raft import quorum
from kvstore.raft.messages import VoteReply, VoteRequest
from kvstore.raft.role import Role
from kvstore.types import Term

if TYPE_CHECKING:
    from kvstore.raft.core import Core


def may_campaign(core: Core) -> bool:
    if core.is_leader or core.is_fresh or not core.is_voter or core.is_waiting or core.is_below_floor:
        return False
    if core.applied_index < core.log.base_index:
        return False  # a snapshot is being installed, and its configuration is not in effect yet
    changes = core.log.unapplied_configurations
    if changes and (changes[0] <= core.commit or len(changes) > 1):
        return False  # a committed change is not applied yet, so the election would use the wrong quorum
    # Do not campaign while a disk write hangs: the write of the new term and vote would queue behind it.
    flights = core.log.flights
    return not flights or core.ticks - flights[0].tick <= core.settings.election_ticks_max


def wins_once_synced(core: Core) -> bool:
    """Whether a lone voter waits for the sync of its own vote. On a slow disk, each new election would
    discard that vote, and none would end."""
    configuration = core.configuration
    return core.role is Role.CANDIDATE and {*configuration.voters, *configuration.outgoing} == {core.me}


def campaign(core: Core, *, is_transfer: bool) -> None:
    """Start an election; the caller has checked `may_campaign`."""
    if is_transfer:
        core.become_candidate()
        _ask(core, core.term, is_pre_vote=False, is_transfer=True)
        return
    core.become_pre_candidate()
    core.votes[core.me] = True
    _ask(core, Term(core.term + 1), is_pre_vote=True, is_transfer=False)
    _tally_votes(core)


def campaign_as_asked(core: Core) -> None:
    """Campaign if the leader has asked for it with a TimeoutNow and this replica is able to by now. The
    request is dropped after `election_ticks_min`, when the leader has given up the transfer."""
    asked_tick = core.asked_to_lead_tick
    if asked_tick is None or core.ticks - asked_tick >= core.settings.election_ticks_min:
        core.asked_to_lead_tick = None
    elif may_campaign(core):
        campaign(core, is_transfer=True)


def _ask(core: Core, term: Term, *, is_pre_vote: bool, is_transfer: bool) -> None:
    configuration = core.configuration
    for voter in sorted({*configuration.voters, *configuration.outgoing}):
        if voter != core.me:
            core.send_after_sync(
                VoteRequest(
                    source=core.me,
                    target=voter,
                    term=term,
                    last_index=core.log.last_index,
                    last_term=core.log.last_term,
                    is_pre_vote=is_pre_vote,
                    is_transfer=is_transfer,
                    clock_ms=core.clock_ms,
                    commit=core.commit,
                    commit_term=core.commit_term,
                    clock_term=core.clock_term,
                )
            )


def own_vote_synced(core: Core) -> None:
    """Count the candidate's own vote, which is valid only once on disk (pitfall 9 in docs/pitfalls.md)."""
    if core.role is Role.CANDIDATE:
        core.votes[core.me] = True
        _tally_votes(core)


def learn(core: Core, message: VoteRequest | VoteReply) -> None:
    """Adopt the sender's commit index and shard clock (the group's replicated time) from a vote message, if
    they are newer. This happens whether or not the vote is granted. A leader adopts neither.

    Without the commit index, a restarted voter might not know that a membership change is committed. It would
    campaign in the old configuration and be rejected forever by replicas that know of the change but cannot
    lead."""
    if (message.clock_term, message.clock_ms) > (core.clock_term, core.clock_ms) and not core.is_leader:
        core.clock_term, core.clock_ms = message.clock_term, message.clock_ms
    is_news = message.commit > core.commit and not core.is_leader
    if is_news and core.log.matches(message.commit, message.commit_term):
        core.commit_to(message.commit)
        if core.role is not Role.FOLLOWER and not may_campaign(core):
            core.become_follower(core.term, None)


def on_vote_reply(core: Core, message: VoteReply) -> None:
    if message.is_pre_vote != (core.role is Role.PRE_CANDIDATE):
        return
    if message.is_pre_vote and message.is_granted and message.term != core.term + 1:
        return  # granted in an earlier pre-vote
    core.votes.setdefault(message.source, message.is_granted)
    _tally_votes(core)


def _tally_votes(core: Core) -> None:
    outcome = quorum.vote_outcome(core.configuration, core.votes)
    if outcome is quorum.VoteOutcome.LOST:
        core.become_follower(core.term, None)
    elif outcome is quorum.VoteOutcome.WON:
        if core.role is Role.PRE_CANDIDATE:
            core.become_candidate()
            _ask(core, core.term, is_pre_vote=False, is_transfer=False)
        else:
            core.become_leader()


def _is_bound(core: Core, message: VoteRequest) -> bool:
    if core.is_fresh:
        return True
    if message.is_transfer:
        return False  # the leader that asked for this election has given up its lease
    return core.is_bound


def on_vote_request(core: Core, message: VoteRequest) -> None:
    """Answer a vote or pre-vote request. Unlike other messages, it does not always raise our term."""
    learn(core, message)
    core.quiet = False
    if message.term < core.term:
        _answer(core, message, is_granted=False)
    elif _is_bound(core, message):
        if message.is_pre_vote or message.term == core.term:
            _answer(core, message, is_granted=False)
    elif message.is_pre_vote:
        is_ahead = message.term > core.term
        _answer(core, message, is_granted=is_ahead and _is_log_up_to_date(core, message))
    else:
        if message.term > core.term:
            core.become_follower(message.term, None)
        is_free = core.vote == message.source or (core.vote is None and core.leader is None)
        if is_free and _is_log_up_to_date(core, message):
            core.vote = message.source
            core.elapsed = 0
            _answer(core, message, is_granted=True)
        else:
            _answer(core, message, is_granted=False)


def _is_log_up_to_date(core: Core, message: VoteRequest) -> bool:
    reaches_floor = (message.last_term, message.last_index) >= core.floor
    return reaches_floor and core.log.is_up_to_date(message.last_index, message.last_term)


def _answer(core: Core, message: VoteRequest, *, is_granted: bool) -> None:
    # A granted pre-vote carries the requested term; every other reply carries the voter's own term.
    term = message.term if is_granted else core.term
    core.send_after_sync(
        VoteReply(
            source=core.me,
            target=message.source,
            term=term,
            is_granted=is_granted,
            is_pre_vote=message.is_pre_vote,
            clock_ms=core.clock_ms,
            commit=core.commit,
            commit_term=core.commit_term,
            clock_term=core.clock_term,
        )
    )


HANDLERS: dict[type, Callable[[Any, Any], None]] = {VoteReply: on_vote_reply}
