"""The key space of the etcd protocol: keys below one prefix, with etcd's transactions and compaction."""
