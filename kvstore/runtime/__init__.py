"""Clock, timers, threads, promises and metric cells, shared by the node and the gateway."""
