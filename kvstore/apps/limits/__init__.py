"""Rate limiters: in one process, and for the policies of a cluster."""
