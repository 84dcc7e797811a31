"""A member of the cluster: its replicas, its log and its links to peers (`docs/architecture.md`)."""
