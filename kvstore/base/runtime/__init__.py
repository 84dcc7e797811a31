"""Clock, timers, threads, promises and metrics, shared by the node and the gateway."""
