"""The age of a stale read: at most how long ago the replica's answer was the current one."""

from typing import Any, Final

from kvstore.node.replication.replica import Replica
from kvstore.store.queries import Query

UNKNOWN_AGE_S: Final = 1e9
"""The age of a replica that has not been up to date since its node started. It is longer than any cluster has
run. A closer bound would have to trust the wall clock across a power cut."""


def age_s(replica: Replica, query: Query[Any], now: float) -> float:
    age = state_age_s(replica, now)
    intents = replica.machine.intents
    if intents.exclusive_count and intents.writers_met(query):
        # The transaction may have committed at any time since it was prepared here.
        return max(age, intents.oldest_s(replica.stamp_ms(now) + 1))
    return age


def state_age_s(replica: Replica, now: float) -> float:
    """The age for keys that no transaction holds."""
    if replica.has_applied_all and replica.holds_lease(now):
        return 0.0
    return UNKNOWN_AGE_S if replica.freshness.heard_at < 0 else now - replica.freshness.heard_at


def cut_age_s(replica: Replica, wall_s: float) -> float:
    """At a standby, how long ago the replica's data was current at the source. Otherwise 0."""
    machine = replica.machine
    return min(wall_s - machine.standby.cut_ms / 1000, UNKNOWN_AGE_S) if machine.is_standby else 0.0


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
