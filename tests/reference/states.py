"""states.md, from the table that `tests/sim/states` checks."""

from tests.reference.markdown import bullets, page, paragraph, table
from tests.sim.states.table import KINDS, OK, STATES

INTRODUCTION = """What a program sees while the store has
[no majority](../operations/repair.md#recover-from-a-lost-majority), is
[full](../operations/disks.md), [over a quota](../operations/tenants.md) or overloaded with writes, is a
[standby](../operations/standby.md), or has been closed or replaced by a switchover. ✓ means that it works.
When the state ends, everything works again without a restart."""
NOTES = (
    "*unavailable* includes timeouts, after which a write may have happened. Python's calls retry it and "
    "*overloaded* until their timeout, and raise the other errors at once.",
    "Renewals, releases and acknowledgements pass the write queue. Only a log that is full refuses them.",
    "*waits* goes on by itself. *on_outage* follows that option. *loads* returns the value, unstored.",
    "Without a majority, etcd's watches and Redis' blocking commands wait. A standby refuses `WAIT`.",
    "A standby serves reads that [ask for stale data](../operations/standby.md#what-a-standby-serves). It "
    "and a site that was switched away from answer administrators, but no flags by HTTP. Writes that "
    "read first are *unavailable* at both, and `PING` at the latter.",
)
ERRORS = (
    ("unavailable", "503, 504", "`Unavailable`", "`TRYAGAIN`, `MASTERDOWN`, `ERR outcome unknown`"),
    ("overloaded", "429", "`ResourceExhausted`", "`TRYAGAIN`"),
    ("disk-full, quota-exceeded", "507", "`ResourceExhausted`", "`OOM`"),
    ("read-only", "409", "`FailedPrecondition`", "`READONLY`"),
)


def write():
    rows = [(kind.text, *("✓" if cell == OK else cell for cell in kind.cells)) for kind in KINDS]
    return page(
        "States of the store",
        paragraph(INTRODUCTION),
        table(("operation", *STATES), rows),
        bullets(NOTES),
        table(("error", "HTTP", "etcd", "Redis"), ERRORS),
    )
