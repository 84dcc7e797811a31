"""A shard of a standby cluster: it refuses writes, and takes another cluster's changes cut by cut."""
