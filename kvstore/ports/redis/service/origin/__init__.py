"""The code for the node to which the client is connected: it sends the client's commands to their shards."""
