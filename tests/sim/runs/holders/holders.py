"""The roles of single holders."""

import math
from contextlib import suppress
from functools import partial

from kvstore.client import Client, LeaseNotFound, LockLost
from kvstore.client.blocking.lock import Lock
from kvstore.client.coordination import ClaimOptions
from kvstore.reserved import LEASE_HOMES
from tests.sim.runs.holders.holds import HOLDS, QUEUES, Job, has_lease, keep_trying
from tests.sim.runs.holders.role import LATE_S, Role
from tests.sim.runs.holders.uptime import EDGES_S, LOOK_S, QUEUE_EDGES_S
from tests.sim.world.kvctl import endpoints
from tests.sim.world.plans import TIMEOUT_S
from tests.sim.world.threads import sleep

SEARCH_S = 3.0
"""The Python client finds a shard that serves within this time: two attempts at silent nodes, and a pause."""


def living(role: Role) -> None:
    """A holder that never stops trying loses nothing. A job also has a rival that waits for it."""
    hold = HOLDS[role.kind](role.client(), role.name, role.ttl_s)
    if isinstance(hold, Job) and role.rng.random() < 0.7:
        role.start(hold.is_held, math.inf)
    if keep_trying(hold, role.ttl_s, role.site.goes_on):
        role.count("holds kept")
    else:
        role.fail("a living holder has lost its hold")


def python(role: Role) -> None:
    """The Python client reports a loss only after a long outage, and can then give the hold up."""
    client, uptime = role.client(), role.uptime
    hold = HOLDS[role.kind](client, role.name, role.ttl_s)
    claim = hold.claim
    role.start(lambda: role.site.healing.wait() and not claim.is_over and claim.end())
    client.run(claim.keep(client.core))
    if claim.why_lost is None:
        return
    lost_at = role.now
    role.count("holds reported as lost")
    if claim.is_gone:
        role.fail(f"a living holder has lost its hold: {claim.why_lost}")
    elif (served_s := uptime.served_s(hold.key, lost_at - role.ttl_s * 2 / 3)) > SEARCH_S:
        role.fail(f"the client reports a loss, although it had {served_s:.1f} s to renew")
    role.start(client.run, claim.give_up(client.core, hold.release, client.event()))
    while uptime.served_s(hold.key, lost_at) < SEARCH_S:
        sleep(0.2)
    if hold.is_held():
        role.fail(f"the hold that was reported as lost at {lost_at:.2f} is not given up")


def block(role: Role) -> None:
    """A program goes on with its block after a loss. Its hold lasts as long as the store would keep it, and
    is released at the end of the block."""
    uptime, reader, name, ttl_s = role.uptime, role.client(), role.name, role.ttl_s
    with Client(*endpoints(role.site.cluster).split(","), timeout=TIMEOUT_S) as kv:
        if role.kind == "lease":
            holding, key = kv.grant(ttl_s, name), LEASE_HOMES + name.encode()
            is_held = partial(has_lease, reader, name)
        else:
            queue = QUEUES[role.kind](name, "holder")
            holding, key = Lock(kv._driver, queue, ClaimOptions(ttl_s, 0, TIMEOUT_S), name), queue.key
            is_held = partial(reader.call, queue.leader())
        renewed_at = role.now
        with suppress(LockLost, LeaseNotFound), holding as held:
            while (left_s := held.remaining) > 0 and role.site.goes_on(0.0):
                renewed_at = role.now + left_s - ttl_s
                sleep(LOOK_S)
            while held.remaining <= 0 and uptime.served_s(key, renewed_at + ttl_s) < SEARCH_S:
                if not is_held() and uptime.counted_s_max(key, renewed_at) < ttl_s:
                    role.fail("the client has released its hold inside the block")
                    return
                role.count("looks into a block after its loss")
                sleep(0.2)
        ended_at = role.now
        while is_held():
            if uptime.served_s(key, ended_at) > SEARCH_S and is_held():
                role.fail(f"the hold of the block that ended at {ended_at:.2f} is not released")
                return
            sleep(0.2)


def dead(role: Role) -> None:
    """A hold that is never renewed lasts one TTL plus the outages. It is read only just before and after its
    end, so that its shard may be idle."""
    uptime, sent_at = role.uptime, role.now
    hold = HOLDS[role.kind](role.client(), role.name, role.ttl_s)
    # An outage before the grant extends nothing, and an attempt that was held up may start the TTL again.
    granted_at, ttl_s_min = role.now, role.ttl_s - (role.now - sent_at)
    silent_at = role.troubles.wait_for_calm()
    role.count("dead holders")
    while (left_s := ttl_s_min - uptime.counted_s_max(hold.key, granted_at)) > 4 * LOOK_S:
        sleep(left_s / 2)
    if not hold.is_held():
        if (counted_s := uptime.counted_s_max(hold.key, granted_at)) < ttl_s_min:
            role.fail(
                f"the hold of {granted_at:.2f} has ended early, after {counted_s:.2f} s without outages"
            )
        return
    uptime.wait(hold.key, silent_at, role.ttl_s + LATE_S, QUEUE_EDGES_S if role.kind == "job" else EDGES_S)
    if role.troubles.backlog_s:
        sleep(role.troubles.backlog_s)
    if hold.is_held():
        role.fail(f"a holder that died at {silent_at:.2f} still has its hold")
