"""A shard's part of the change stream: changed rows, queries of its journal, and pins of its history.

The stream has all changes of a cluster from the cut of a full backup on. Its reader
(`backup_format/reader.py`) takes a new cut about every second, and reads the keys that have changed since the
last one. A *position* names the revision of each shard at a cut.

**Splits.** A child has its parent's change log, with blanks for the other half, so a position holds in both
children. A restore or a recovery marks all earlier revisions as compacted, and each request names the
cluster's id. Both end the stream with `StreamLost`, and the consumer begins a new full copy.

**A cluster that is set back** to a snapshot of its disks reaches the same revisions again, with other writes.
So a position also names each shard's timeline (`timelines.py`). The position is part of the shard's history
only if the shard knows that timeline, and the timeline reaches the position's revision. If the snapshot
includes the memory of a running node, only a revision that has gone back shows the loss. New writes erase
that sign, so the consumer stores the fact at once.

**Leases** are not in the change log, but in the journal (`store/journal.py`). For each shard, a cut has a
*lease mark*: a log index that was applied after the cut's revisions were chosen. Leases are read as of that
mark. So every key's lease was granted before it, and no lease in the cut has lost a key through its end. A
key can still lack its lease: if that ended just before the mark, if it ended later and the journal does not
reach back to the mark, or if a partial backup lacks its shard. Such a key gets a placeholder lease that no
keepalive extends, so that the holder learns of the end.

**Pins** keep a reader's unread changes from being compacted. They hold up no split, since both children
inherit them. They yield to `kvctl cluster reclaim --force`, and while a disk is full they keep only the
shard's usual history.
"""
