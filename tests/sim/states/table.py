"""What a program sees of each kind of operation, in each state of the store. The other modules sort every
public operation into these kinds, and `tests/reference/states.py` makes a page of them."""

from typing import NamedTuple

STATES = ("no majority", "full", "over quota", "overloaded", "standby", "closed", "switched away")
"""Each has a function in `tests/support/store_states.py`."""

OK, DOWN, FULL, QUOTA, BUSY, SHUT = (
    "works",
    "unavailable",
    "disk-full",
    "quota-exceeded",
    "overloaded",
    "read-only",
)
WAITS, RULE, LOADS = "waits", "on_outage", "loads"


class Kind(NamedTuple):
    text: str
    cells: tuple[str, ...]

    def but(self, state, seen):
        """The same kind with one other cell. The page mentions these exceptions below its table."""
        return self._replace(cells=tuple(seen if each == state else self.seen_in(each) for each in STATES))

    def seen_in(self, state):
        return dict(zip(STATES, self.cells, strict=True))[state]


KINDS = [
    LOCAL := Kind("stale reads, flags, live values and other local copies", (OK, OK, OK, OK, OK, OK, OK)),
    READS := Kind("reads, new watches, and caches in memory", (DOWN, OK, OK, OK, DOWN, OK, DOWN)),
    VIEWS := Kind(
        "`get_all`; transactions and known Redis scripts that only read", (DOWN, OK, OK, OK, SHUT, SHUT, SHUT)
    ),
    FREES := Kind(
        "deletes, renewals, TTLs, takes, acknowledgements; transactions that write, but add nothing",
        (DOWN, OK, OK, BUSY, SHUT, SHUT, SHUT),
    ),
    ADDS := Kind("writes that add keys, bytes or items", (DOWN, FULL, QUOTA, BUSY, SHUT, SHUT, SHUT)),
    MOVES := Kind(
        "Redis' moves and deliveries, which have "
        "[margins](../operations/tenants.md#redis-workers-at-a-full-quota-or-disk)",
        (DOWN, OK, QUOTA, BUSY, SHUT, SHUT, SHUT),
    ),
    CLAIMS := Kind(
        "new locks, leases, policies, flags and scripts; limit checks by HTTP; `PUBLISH`",
        (DOWN, FULL, OK, BUSY, SHUT, SHUT, SHUT),
    ),
    MANAGES := Kind("changes of users, roles and quotas", (DOWN, OK, OK, OK, OK, SHUT, SHUT)),
    WORKS := Kind("`work`, and loops over a queue", (WAITS, OK, OK, WAITS, WAITS, WAITS, WAITS)),
    LEADS := Kind("`lead`", (WAITS, WAITS, OK, WAITS, WAITS, WAITS, WAITS)),
    LIMITS := Kind("limiters, their middlewares and the gateway", (RULE, RULE, OK, RULE, RULE, RULE, RULE)),
    SAVES := Kind("the gateway, for a new `Idempotency-Key`", (DOWN, DOWN, OK, DOWN, DOWN, DOWN, DOWN)),
    CACHES := Kind("reads and loads of a `SharedCache`", (RULE, OK, OK, OK, RULE, OK, RULE)),
    FILLS := Kind("`NearCache.get_or_load` of a missing key", (DOWN, LOADS, QUOTA, BUSY, DOWN, LOADS, DOWN)),
]
