"""Planted bugs. The simulator must find these, or it would not find real bugs either.

Each mutation removes one guard or gets one step wrong, by patching the production code for the duration of a
`with` block. `pitfall` is the number of the matching entry in the list of pitfalls, or 0. Each bug names a
staged test that finds it, or has a seed in `planted_seeds.json` (docs/internals/simulator.md).
"""

from tests.sim import (
    mutations_access,
    mutations_caches,
    mutations_disks,
    mutations_etcd_port,
    mutations_etcd_watches,
    mutations_etcd_writes,
    mutations_levels,
    mutations_limits,
    mutations_locks,
    mutations_moves,
    mutations_queues,
    mutations_quotas,
    mutations_raft,
    mutations_recovery,
    mutations_redis,
    mutations_slices,
    mutations_split_balancer,
    mutations_split_birth,
    mutations_split_copies,
    mutations_split_halves,
    mutations_split_txns,
    mutations_split_watches,
    mutations_split_writes,
    mutations_storage,
    mutations_stream,
    mutations_time,
    mutations_txn,
)
from tests.sim.plant import MUTATIONS, Mutation

__all__ = [
    "MUTATIONS",
    "Mutation",
    "mutations_access",
    "mutations_caches",
    "mutations_disks",
    "mutations_etcd_port",
    "mutations_etcd_watches",
    "mutations_etcd_writes",
    "mutations_levels",
    "mutations_limits",
    "mutations_locks",
    "mutations_moves",
    "mutations_quotas",
    "mutations_queues",
    "mutations_raft",
    "mutations_recovery",
    "mutations_redis",
    "mutations_slices",
    "mutations_split_balancer",
    "mutations_split_birth",
    "mutations_split_copies",
    "mutations_split_halves",
    "mutations_split_txns",
    "mutations_split_watches",
    "mutations_split_writes",
    "mutations_storage",
    "mutations_stream",
    "mutations_time",
    "mutations_txn",
]
