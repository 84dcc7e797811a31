"""The key index, which counts the keys of any range without reading them.

Only a few blocks are cached. It changes at fixed points of an entry, so it is the same on all replicas.
An overwrite does not touch it. A block without names is deleted, but blocks are not merged.

The leader of a shard with 512 keys or more proposes `IndexKeys` until all are
indexed (`node/disk/layouts.py`). It waits while a disk is full. The children of a split, a restored
cluster and a standby each build their own index. Until it is whole, counts read the keys.

A count at an earlier revision subtracts the keys that the range has gained since, according to the change
log. Redis' counts subtract overdue keys, which the index of deadlines names. If either is too much work,
the count reads the keys.
"""
