"""`kvctl doctor` and `kvctl top`: the health and the load of a cluster."""
