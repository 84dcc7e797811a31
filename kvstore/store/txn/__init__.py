"""Transactions: if all compares hold, apply one branch of ops, and otherwise the other.

Within one shard, a transaction is a single op, which the order of the log isolates. Across shards it is a
two-phase commit, in which each step is an op in a shard's Raft log. For "if a is 1, put b":

              the shard of a                       the shard of b
    PREPARE   locks a; votes yes, "a is 1 holds"   locks b; votes yes, "the put can be applied"
    DECIDE    unlocks a                            puts b, and unlocks it
    FINISH    may forget the transaction           may forget the transaction

The locks keep each vote true until the decision (two-phase locking), which makes transactions serializable. A
shard votes no if another transaction holds one of the keys, and one no aborts the attempt.

In the textbook, only the coordinator knows the decision, and its death blocks the participants. Here the
decision follows from the votes alone, which are replicated, so any shard's leader can collect them and finish
the work. A shard without a majority still blocks it.

This package is a shard's side, and `node/txn` the coordinator's. `docs/internals/transactions.md` has the
whole protocol.
"""
