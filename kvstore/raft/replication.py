"""The leader's messages to its followers, built once per Ready.

Building them this late batches them: everything proposed since the last Ready goes out together, and all new
reads share one confirmation round, the numbered check that a quorum still follows this leader (`rounds.py`).
Appends carry the commit index and the round number, so a peer that gets an append needs no heartbeat.
"""

from collections.abc import Container
from typing import TYPE_CHECKING

from kvstore.raft.messages import AppendRequest, Heartbeat, Message, SnapshotMeta, SnapshotOffer
from kvstore.raft.progress import Progress, ProgressState
from kvstore.raft.rounds import confirm_rounds, open_round
from kvstore.types import LogIndex, ReplicaId

if TYPE_CHECKING:
    from kvstore.raft.core import Core

SNAPSHOT_TIMEOUT_FACTOR = 10
"""The number of maximum election timeouts after which the leader stops offering a snapshot to a silent
peer."""


def flush(core: Core) -> None:
    """Add the due appends and heartbeats of all peers to `messages_now`."""
    core.flush_wanted = core.notice_wanted = False
    asks_round = core.is_heartbeat_due
    core.is_heartbeat_due = False
    commit = core.commit
    if core.reads.parked and commit >= core.term_start:
        if not asks_round:
            open_round(core)
            asks_round = True
        core.reads.issue(core.round, commit)
        if len(core.voter_progress) == 1:
            confirm_rounds(core)
    for peer in core.peers:
        if peer.state is not ProgressState.SNAPSHOT and _replicate(core, peer):
            continue
        if asks_round:
            core.send_now(_heartbeat(core, peer, core.round))
        elif peer.commit_sent < commit <= peer.match:
            core.notice_wanted = True


def commit_notices(core: Core, skipped: Container[ReplicaId] = ()) -> list[Message]:
    """Return heartbeats for the peers that have all committed entries but were not sent the commit index."""
    owed = [peer for peer in core.peers if peer.commit_sent < core.commit <= peer.match]
    notices: list[Message] = [_heartbeat(core, peer, 0) for peer in owed if peer.replica not in skipped]
    core.notice_wanted = len(notices) < len(owed)
    return notices


def _heartbeat(core: Core, peer: Progress, round_number: int) -> Heartbeat:
    # Cap the commit index at the peer's match: above it, the peer's entries may differ from ours.
    is_behind = core.commit > peer.match
    commit = peer.match if is_behind else core.commit
    if commit > peer.commit_sent:
        peer.commit_sent = commit
    return Heartbeat(
        source=core.me,
        target=peer.replica,
        term=core.term,
        commit=commit,
        round=round_number,
        is_behind=is_behind,
    )


def _replicate(core: Core, peer: Progress) -> bool:
    """Send the peer its missing entries, as its state and window allow. Return True if anything was sent."""
    log = core.log
    settings = core.settings
    is_probing = peer.state is ProgressState.PROBE
    if is_probing and peer.is_probe_sent:
        return False
    has_sent = False
    while True:
        prev_index = peer.next - 1
        upto = log.last_index
        if (
            # A repeated probe carries no entries, because the entries of the first probe may still be on
            # their way. Nor is the disk read for a peer that may be dead.
            (is_probing and (peer.is_poked or prev_index < log.evicted_index))
            or len(peer.inflight) >= settings.inflight_messages_max
            or peer.inflight_bytes >= peer.window_bytes
            or peer.inflight_bytes >= settings.inflight_bytes_max
        ):
            upto = LogIndex(prev_index)
        if prev_index >= upto and not is_probing and not peer.is_poked:
            return has_sent
        prev_term = log.term_at(prev_index)
        if prev_term is None:
            want_snapshot(core, peer)
            return has_sent
        if prev_index < upto:
            bytes_max = min(settings.append_bytes_max, peer.window_bytes)
            entries, bytes_count = core.loads.read(log, peer.replica, prev_index, upto, bytes_max)
            if not entries and not peer.is_poked:
                return has_sent
        else:
            entries, bytes_count = (), 0
        core.send_now(
            AppendRequest(
                source=core.me,
                target=peer.replica,
                term=core.term,
                prev_index=LogIndex(prev_index),
                prev_term=prev_term,
                commit=core.commit,
                round=core.round,
                entries=entries,
            )
        )
        has_sent = True
        peer.is_poked = False
        last_sent = prev_index + len(entries)
        known = core.commit if core.commit < last_sent else last_sent
        if known > peer.commit_sent:
            peer.commit_sent = known
        if is_probing:
            peer.is_probe_sent = True
            return True
        if entries:
            peer.sent(last_sent, bytes_count, core.ticks)
        if last_sent == log.last_index:
            return True


# --- snapshots


def want_snapshot(core: Core, peer: Progress) -> None:
    """Ask this node to make a snapshot for the peer. A peer that has not replied lately is only probed."""
    if peer.is_active:
        peer.become_snapshot()
        core.snapshots_wanted.append(peer.replica)
    elif peer.state is not ProgressState.PROBE:
        peer.become_probe(peer.match + 1)


def offer_snapshot(core: Core, target: ReplicaId, meta: SnapshotMeta) -> None:
    peer = core.progress.get(target)
    if peer is None or peer.state is not ProgressState.SNAPSHOT:
        return
    if meta.index < core.log.base_index:
        # The log was compacted past this snapshot meanwhile, so the peer could not catch up from it.
        core.snapshots_wanted.append(target)
        return
    core.quiet = False
    peer.snapshot = meta
    _send_offer(core, peer, meta)


def _send_offer(core: Core, peer: Progress, meta: SnapshotMeta) -> None:
    peer.offer_ticks = 0
    core.send_now(
        SnapshotOffer(source=core.me, target=peer.replica, term=core.term, commit=core.commit, snapshot=meta)
    )


def watch_snapshots(core: Core, ticks_passed: int) -> None:
    """Repeat unanswered snapshot offers and requests, and give up on peers that have long been silent."""
    for peer in core.peers:
        peer.silent_ticks += ticks_passed
        if peer.state is not ProgressState.SNAPSHOT:
            continue
        if peer.silent_ticks > SNAPSHOT_TIMEOUT_FACTOR * core.settings.election_ticks_max:
            peer.become_probe(core.log.base_index + 1)
            continue
        peer.offer_ticks += ticks_passed
        if peer.offer_ticks < core.settings.election_ticks_min:
            continue
        if peer.snapshot is not None:
            _send_offer(core, peer, peer.snapshot)
        else:
            peer.offer_ticks = 0
            core.snapshots_wanted.append(peer.replica)
