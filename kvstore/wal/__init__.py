"""The write-ahead log, shared by all replicas of a node.

A write is durable once it is in this log. A replica's database, its *tablet*, is flushed only now and then,
and after a crash the replica applies again the entries that its tablet lacks. Syncs are slow, so the entries
and votes of all shards share them (group commit). With shards A and B, and one sync for each [batch]:

    segment 1: [A1 B1] [A2 A3] [B2 A4]     segment 2: [A5 A6] [B3 A7 ...crash

The torn last batch was never acknowledged, so recovery drops it. A bad batch before a good one was once
synced, so that is damage. When the tablets have flushed A4 and B1, only B2 still holds segment 1 back.

A record is *live* while a replica still needs it. *Relocation* copies live records to the end of the log, so
that an old segment can be dropped.

    wal.py            the log: open, append, read, reclaim
    record.py         the record types and their encoding
    batch.py          the unit of atomicity: one write, one sync
    segment.py        one file: header, then batches
    segment_files.py  creating, retiring and reserving segment files
    index.py          which records are live, and where they are
    reclaim.py        which segments can be dropped, and what is copied first
    kept.py           dropped segments that stay on disk for members that are behind
    reading.py        reading entries back, for all replicas of a block at once
    recovery.py       reading the log at start: torn writes, damage
    replay.py         rebuilding the replicas from the records, and finding the damaged ones
    dump.py           an offline, readable listing of the log

The replica host writes the records of one pass of its loop as one batch. An acknowledged batch survives any
crash, and damage on the disk is reported, never skipped silently. The format is in
`docs/internals/data_on_disk.md`.

Not covered: scrubbing of old segments (bit rot is found at the next start, read or relocation), and a disk
that acknowledges a sync and then drops the data.
"""

from kvstore.wal.reading import Found
from kvstore.wal.record import (
    ClockPair,
    ClockPairs,
    ClockRecord,
    Entries,
    HardStateRecord,
    Key,
    MarksRecord,
    Quarantined,
    Record,
    ShardCreated,
    ShardDestroyed,
    SnapshotInstalled,
    Truncate,
)
from kvstore.wal.replay import Recovered, RecoveredReplica
from kvstore.wal.segment_files import WalSettings
from kvstore.wal.wal import Wal
