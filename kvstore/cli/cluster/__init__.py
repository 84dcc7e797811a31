"""Commands that configure, change and repair a cluster, its nodes and its shards."""
