"""The cluster's own state in the meta shard: members, placement, feature level, users and roles."""
