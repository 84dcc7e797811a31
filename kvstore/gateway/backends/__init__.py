"""The gateway's side of its backends: connection pools, response parsing and circuit breakers."""
