"""The side of the node to which the client is connected: it sends pipelines to their shards."""
