"""Confirmation rounds: how a leader learns that it was still the leader at some moment (thesis 6.4).

Appends and heartbeats carry the number of the newest round, and replies echo it. A reply to round r proves
that its sender followed this (shard, term) after r was opened. So a quorum of replies to r confirms every
read that arrived before r, and the leader lease runs from the moment r was opened.
"""

from typing import TYPE_CHECKING

from kvstore.raft import quorum
from kvstore.types import LogIndex, ReplicaId, Term

if TYPE_CHECKING:
    from kvstore.raft.core import Core


def open_round(core: Core) -> None:
    core.round += 1
    core.own_progress.round = core.round
    if len(core.voter_progress) == 1:
        confirm_rounds(core)


def announce_round(core: Core) -> None:
    """Open a new round and send it to every peer in the next Ready."""
    core.heartbeat_elapsed = 0
    core.is_heartbeat_due = True
    core.flush_wanted = True
    open_round(core)


def confirm_rounds(core: Core) -> None:
    """Find the highest round that a quorum has answered, and release the reads that waited for it."""
    reached = quorum.agreed([peer.round for peer in core.voter_progress])
    if core.outgoing_progress:
        reached = min(reached, quorum.agreed([peer.round for peer in core.outgoing_progress]))
    core.confirmed_round = reached
    if core.reads:
        core.reads_ready.extend(core.reads.confirm(reached))


def index_with(core: Core, peer: ReplicaId, term: Term) -> LogIndex | None:
    """Return a read index without opening a round, if this leader and `peer` alone form a quorum and `term`,
    taken from a message of `peer`, is the leader's term. Otherwise return None."""
    if peer not in core.partners or term != core.term or core.commit < core.term_start:
        return None
    progress = core.progress[peer]
    # A peer whose disk was found damaged (`Core.forget`) counts again only after it answers a newer round.
    return core.commit if progress.round >= progress.round_floor else None
