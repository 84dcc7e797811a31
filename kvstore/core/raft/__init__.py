"""Raft as a function of its inputs: one `Core` per replica, many per process, no I/O.

The replica host feeds a core with messages, ticks, proposals and completed syncs, and carries out the `Ready`
that the core returns. Reading order:

    messages.py     entries, peer messages, and Ready with its durability order
    core.py         the state of one replica, its inputs, and the changes of role
    follower.py     handling a leader's messages; installing a snapshot
    candidate.py    elections: requesting, granting and refusing votes
    leader.py       proposals, committing, stepping down, leadership transfer
    replication.py  the leader's messages to its followers, built once per Ready
    rounds.py       confirming leadership; reads.py: the reads that wait for a confirmation
    output.py       builds the Ready: what to write, what to send, how far to apply
    log.py          the entries that are not compacted, and which of them are on disk
    progress.py     the leader's view of a peer, and flow control
    quorum.py       majorities, also joint; membership.py: configuration changes
    restored.py     the state that a replica starts from; settings.py: timeouts and bounds

A write: `leader.propose` appends the entry; `replication.flush` sends it while `output.take_ready` hands it
to the disk; followers reply after their sync; `leader.on_append_reply` finds a quorum and commits.

Caveats, each explained in `docs/internals/raft.md`:

- A configuration takes effect when it is applied, not when it is appended.
- A leader lease must be shorter than `election_ticks_min - 1` ticks, on the slowest clock of the cluster.
- A replica that has just started neither votes nor campaigns for `election_ticks_min`.
- `messages_after_sync` wait for the writes of all earlier Readys too, even if their own Ready has none.
- A replica may never learn that it was removed; the replica host decides when to destroy it.
- Detected damage raises `Corrupt`; the replica host must then stop that replica.
"""

from kvstore.core.raft.core import Core
from kvstore.core.raft.refusals import NotLeader, ProposalDropped
from kvstore.core.raft.restored import NO_SNAPSHOT, Restored
from kvstore.core.raft.settings import RaftSettings
