"""The age of a stale read: at most how long ago the replica's answer was the current one."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from kvstore.node.replication.replica import Replica
from kvstore.types import NodeId, node_of

UNKNOWN_AGE_S: Final = 1e9
"""The age of a replica that has not been up to date since its node started. It is longer than any cluster has
run. A closer bound would have to trust the wall clock across a power cut."""


def age_s(replica: Replica, query: list[Any], now: float, silence_s: Callable[[NodeId], float]) -> float:
    """`silence_s` gives the time since a peer was last heard."""
    if replica.has_applied_all and replica.holds_lease(now):
        age = 0.0
    elif replica.heard_at < 0:
        return UNKNOWN_AGE_S
    else:
        age = max(now - replica.heard_at, _minority_s(replica, silence_s))
    intents = replica.machine.intents
    if intents.exclusive_count and intents.writers_met(query):
        # The transaction may have committed at any time since it was prepared here.
        return max(age, intents.oldest_s(replica.stamp_ms(now) + 1))
    return age


def _minority_s(replica: Replica, silence_s: Callable[[NodeId], float]) -> float:
    """For how long a follower has heard no majority. From five voters on, the others can elect a leader
    without it, while it still hears the old one."""
    voters = replica.core.configuration.voters
    if len(voters) < 5 or replica.led_term is not None:
        return 0.0
    return sorted(silence_s(node_of(each)) for each in voters if each != replica.me)[len(voters) // 2 - 1]


def may_answer(replica: Replica, age: float) -> bool:
    """A state of unknown age is the last resort: the replica has replayed its log, no other contradicts it,
    and an election timeout has brought no leader."""
    core = replica.core
    return age < UNKNOWN_AGE_S or (
        core.leader is None
        and core.ticks >= core.settings.election_ticks_max
        and replica.machine.applied >= core.commit
        and not replica.is_disputed
    )
