"""The replicas on this node, the loop that drives them, and the routing of calls to them."""
