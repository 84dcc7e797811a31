"""An outage extends each hold once, by its length, and nothing else."""

from random import Random

import pytest

from kvstore.store import commands
from kvstore.store.etcd.ops import EtcdRenew
from kvstore.store.etcd.space import lease_id
from kvstore.store.kv.ops import ExpireUntil
from kvstore.store.leases import ops as leases
from kvstore.store.locks import ops as locks
from kvstore.store.outages import Outage
from kvstore.store.queues import ops as queues
from kvstore.store.results import OK
from tests.support.packed_queries import ask_packed, holder_of

TTL_MS = 4_000
NAME, CLAIM, SECRET = b"_locks/l", b"c" * 16, b"s" * queues.SECRET_BYTES
TAKE = queues.TakeMany(b"q", SECRET, [TTL_MS], 0, False)


def lease(tablet):
    tablet.run(leases.Grant(b"l", TTL_MS))
    return leases.Renew([b"l"]), lambda: ask_packed(tablet.machine, ["lease", b"l", None])


def etcd_lease(tablet):
    tablet.run(leases.Grant(lease_id(7), TTL_MS))
    return EtcdRenew(7), lambda: ask_packed(tablet.machine, ["lease", lease_id(7), None])


def lock(tablet):
    tablet.run(locks.Enter(NAME, CLAIM, 1, TTL_MS, 0, tablet.clock_ms, b""))
    return locks.Renew(NAME, CLAIM), lambda: holder_of(tablet.machine, NAME)


def job(tablet):
    [[_, item_id], _] = tablet.run(queues.Enqueue(b"q", b"v"), TAKE)
    return queues.Extend(b"q", item_id, SECRET), lambda: tablet.run(TAKE)[0][0] != OK


def pass_ms(tablet, length_ms, *, is_outage=False):
    tablet.clock_ms += length_ms
    tablet.run(*[Outage(length_ms)] * is_outage, commands.expire(tablet.term, 1000))


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize("hold", [lease, etcd_lease, lock, job])
def test_a_hold_lasts_for_exactly_one_ttl_of_service(tablet, hold, seed):
    rng = Random(seed)
    pass_ms(tablet, 900, is_outage=bool(seed))
    renewal, find = hold(tablet)
    left_ms = TTL_MS
    for _ in range(30):
        pass_ms(tablet, served_ms := rng.randrange(left_ms))
        left_ms -= served_ms
        pass_ms(tablet, rng.choice((1, 500, 60_000)), is_outage=True)
        if left_ms < TTL_MS / 2 and rng.random() < 0.5:
            tablet.run(renewal)
            left_ms = TTL_MS
        assert find() if hold is job else find()[2] == tablet.clock_ms + left_ms
    tablet.reopen()
    pass_ms(tablet, left_ms - 1)
    assert find()
    pass_ms(tablet, 1)
    assert not find()


def test_a_hold_that_ran_out_before_the_outage_stays_over(tablet):
    renewal, _ = job(tablet)
    pass_ms(tablet, TTL_MS)
    pass_ms(tablet, 60_000, is_outage=True)
    assert tablet.run(renewal)[0][0] != OK


def test_keys_and_delays_run_on_behind_many_extended_jobs(tablet):
    for _ in range(40):
        job(tablet)
    tablet.put(b"k", b"v", ttl_ms=5_000)
    tablet.run(queues.Append(b"q", b"delayed", delay_ms=5_000, unix_ms=0, nonce=SECRET))
    pass_ms(tablet, 5_000, is_outage=True)
    assert tablet.get(b"k") is None
    taken = next(each for _ in range(5) if (each := tablet.run(TAKE)[0]) != queues.TAKE_AGAIN)
    assert [queues.TakenRow(*row).item for row in taken[2]] == [[b"delayed"]]


def test_an_expiry_spares_a_lease_that_an_outage_keeps_beyond_its_time(tablet):
    ends_ms = tablet.clock_ms + TTL_MS + 500
    _, is_held = lease(tablet)
    tablet.run(Outage(500))
    tablet.clock_ms = ends_ms + 1000
    tablet.run(ExpireUntil(tablet.term, 10, ends_ms - 1))
    assert is_held()
    tablet.run(ExpireUntil(tablet.term, 10, ends_ms))
    assert not is_held()
