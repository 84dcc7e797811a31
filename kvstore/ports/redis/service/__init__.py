"""Runs Redis commands on the cluster, each at most once. `service.Redis` has the operations.

A connection hands over its commands as a *pipeline*. The client's node, the *origin*, sends the pipelines of
many connections to a shard as one *request* (`origin/`). The shard's leader runs a batch of requests, and
commits their writes as one Raft log entry: a *group commit* (`leader/`). Requests that only read run at any
replica. Both run their commands in `execution/`. See docs/internals/ports.md#the-redis-port.
"""
