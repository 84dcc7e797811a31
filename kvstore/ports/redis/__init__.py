"""The Redis protocol: `resp` handles connections, `service` routes commands to shards, `engine` runs them."""
