"""A member of the cluster: its replicas, log and links to peers (`docs/internals/architecture.md`)."""
