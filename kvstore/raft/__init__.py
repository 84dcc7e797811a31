"""Raft as a function of its inputs: one `Core` per replica, many per process, no I/O.

Raft makes the replicas of a shard apply the same entries in the same order. Time is divided into numbered
*terms*. A replica that hears no leader asks for votes in a new term. Each replica votes once in a term, so at
most one gets a majority, and leads. Only the leader appends entries. Here each is shown by its term:

    index        1  2  3  4  5
    n1, leader   1  1  3  3  3
    n2           1  1  3  3       4 is on a majority's disks, so 1 to 4 are *committed*; 5 is not yet
    n3           1  1  2          led term 2, and was cut off; n1 will overwrite its entry 3

An entry of the leader's own term is committed once a majority has synced it, and with it all earlier ones.
Only committed entries are applied and answered. They survive every election: any two majorities overlap, and
no replica votes for a log that is behind its own, by last term and then by length. So if n1 dies, n2 can win
and n3 cannot. A deposed leader may not know it, so a linearizable read first has a majority confirm the term.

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
    log.py          the entries that are not compacted, and which of them are in memory and on disk
    loads.py        getting entries back that are only on disk; evicted.py: their terms and sizes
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

from kvstore.raft.core import Core
from kvstore.raft.refusals import NotLeader, ProposalDropped
from kvstore.raft.restored import NO_SNAPSHOT, Restored
from kvstore.raft.settings import RaftSettings
