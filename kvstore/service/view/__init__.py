"""The cluster as this node sees it: members, shards, leaders and routes."""
