"""In-memory caches, without I/O. Nodes and client programs share this code.

- entries: a bounded cache whose entries may have a time to live
- expiry: finds expired entries
- eviction: the interface of the eviction policies, which are lru, lfu, fifo and sieve
- dedup: detects retried puts at a shard's leader
- deletes: detects loaded values that a delete has outdated
- definition: parses the document of a cache that the nodes serve
"""
