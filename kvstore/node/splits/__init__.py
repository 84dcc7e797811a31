"""A node's part in splitting a shard: it copies its replica into two children, and destroys the parent."""
