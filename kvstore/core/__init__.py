"""The algorithms and formats of replication: Raft, its log, placement, frames between nodes and backups."""
