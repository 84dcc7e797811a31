"""The records and ops of a planned switch from a source cluster to its standby, which loses no write.

`backup/switchover.py` sends the steps. Each switchover has a number from the source, above all earlier ones.

1. **Close.** The source's meta shard gets a *write barrier* for its users and quotas, and then every data
   shard gets one for all its data. A barrier is a record beside the keys, so no copy has it, and the children
   of a split inherit it. A retry still gets its stored result, and a new prepare gets a stored no.
2. **Settle.** Prepared transactions are decided, and the keys of ended leases are deleted. Then one more
   entry in each shard gives its final revision and a log index, and kvctl waits out the deadlines of the
   locks' holders.
3. **Commit.** The standby waits until all its shards have a cut with those revisions, whose lease marks have
   reached those indexes. No clock is compared. Then one entry in the shard of the standby's ledger promotes
   it, unless the number is cancelled.
4. **Retire.** The source's meta shard records its successor. Each node that learns of it refuses reads
   (`node/meta/old_site.py`), and kvctl waits up to 5 s until all report that.
5. **Promote**, as `store/standby/` describes. It happens even if the source has not confirmed, because no
   site takes writes until then.

A cancellation is an entry in the same shard as the commit, so exactly one of them wins. The barriers are
lifted only after a cancellation has won, the meta shard's last. Each shard keeps the number, so a late
request cannot close it again.

A source that is set back to a snapshot of its disks, or recovered from a lost majority, may lose its
barriers.
"""
