"""A shard of a standby cluster: it refuses writes, and takes another cluster's changes cut by cut.

`kvctl mirror` feeds it a full backup and the change stream. The mirror keeps no state. `apply.py` explains
how a cut is staged, committed to the *ledger* and drained, and how epochs shut out an earlier mirror. Staging
writes each row twice. Undoing changes instead would need history that never ends, and would show readers
values that later vanish.

A standby refuses every op without `Runs.ON_STANDBY`, so a new op is refused unless it says otherwise.

**A standby that is set back** to a snapshot of its disks may still have the running mirror's epoch. So every
shard gets every batch, and takes it only if it has the one before. Otherwise nothing is committed, and the
mirror resumes at the ledger's cut. If shards were set back to different moments, or a recovery from a lost
majority may have lost staged rows, the mirror has to make a new full copy.

**The promotion** has four steps, each of which may be repeated:

1. One entry marks the ledger as promoted. No mirror can commit after it.
2. The last cut is drained, and later rows are dropped.
3. The home shard of each mirrored lease learns which shards have its keys. Until now keys were attached
   without asking it, because the generation of such a lease is a hash of its id.
4. Each shard converts the deadlines of its queues' holds to its own clock, starts the time of its leases,
   raises its revision, and opens.

The new revision is above any that the source can have issued since the cut (`service/backup/standby.py`).
Shard clocks stay a session's lifetime ahead of the source's, so the retry of a write that may be in the cut
is not executed again.
"""
