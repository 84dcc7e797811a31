"""How a call reaches a node: its encoding, the choice of the node, retries, and HTTP."""
