"""Runs Redis commands on the cluster, each at most once. `service.Redis` has the operations.

A connection hands over its commands as a *pipeline*. Its node, the *origin*, sends the pipelines of many
connections to a shard as one *request* (`origin/`). The shard's leader runs many requests together, and
commits their effects as one op: a *group commit* (`leader/`). Requests that only read run at any replica.
Both run their commands in `execution/`. See docs/internals/redis_port.md.
"""
