"""A short block of a lock, lease or job needs no thread of its own, and is still released."""

# ruff: noqa: F811, PT012 - fixtures; what the end of a block raises is what many of these are about

import signal
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest

from kvstore.client import Client, LeaseNotFound, LockLost
from kvstore.client.blocking import driver
from tests.support.either_client import cluster  # noqa: F401
from tests.support.live_cluster import problem
from tests.support.processes import until

TTL_S = 86_400
BLOCKS = {
    "lock": lambda kv, ttl=TTL_S: kv.lock("jobs", ttl=ttl),
    "semaphore": lambda kv, ttl=TTL_S: kv.semaphore("jobs", 2, ttl=ttl),
    "election": lambda kv, ttl=TTL_S: kv.elect("jobs", "me", ttl=ttl),
    "lease": lambda kv, ttl=TTL_S: kv.grant(ttl),
}
lock_and_lease = pytest.mark.parametrize("block", [BLOCKS["lock"], BLOCKS["lease"]], ids=["lock", "lease"])


@pytest.fixture
def kv(cluster):
    with Client(*cluster.endpoints, timeout=600) as client:
        yield client


@pytest.fixture
def all_are_short(monkeypatch):
    """No block outlasts the timer, and no release or `close` runs out of time, however busy the machine."""
    for module in ("blocking.coordination", "blocking.driver"):
        monkeypatch.setattr(f"kvstore.client.{module}.SOON_S", 300)
    for name in (
        "coordination.RELEASE_S_MAX",
        "transport.plan.ATTEMPT_S_MIN",
        "blocking.driver.BACKGROUND_S_MAX",
    ):
        monkeypatch.setattr(f"kvstore.client.{name}", 600)


class Starts:
    """Counts the threads that the driver starts, and refuses those beyond `count_max`."""

    def __init__(self, start):
        self.start, self.count, self.count_max = start, 0, 1000

    def __call__(self, work, name):
        if self.count >= self.count_max:
            raise RuntimeError("can't start new thread")
        self.count += 1
        return self.start(work, name)


@pytest.fixture
def starts(monkeypatch):
    monkeypatch.setattr(driver, "start", made := Starts(driver.start))
    return made


def releases(cluster):
    return cluster.requests("DELETE", "/v1/")


def is_free(cluster):
    with Client(*cluster.endpoints, timeout=600) as other:
        return not (other.leases() or other.lock("jobs").locked())


def hold_back_the_first_release(cluster, on_arrival):
    """Return the event that lets it pass."""

    def before(seen):
        if [seen] == releases(cluster):
            on_arrival()
            passes.wait()

    passes, cluster.before = threading.Event(), before
    return passes


def test_short_blocks_start_no_thread_but_the_timer_that_they_share(kv, cluster, all_are_short, starts):
    for block in [*BLOCKS.values()] * 3:
        with block(kv):
            pass
    assert len(releases(cluster)) == 12
    kv.queue("q").put("v")
    with suppress(ZeroDivisionError), kv.queue("q", ttl=3600, retry_after=0).take():
        raise ZeroDivisionError
    kv.queue("q", ttl=3600).take(wait=0).ack()
    kv.close()
    assert (starts.count, len(releases(cluster))) == (1, 12)


@lock_and_lease
def test_the_timer_ends_after_the_last_short_block(kv, block):
    before = set(threading.enumerate())
    with block(kv):
        pass
    until(lambda: set(threading.enumerate()) <= before)


@lock_and_lease
def test_a_claim_whose_renewal_is_near_does_not_wait_for_the_timer(kv, cluster, all_are_short, block):
    cluster.stop_clock()
    with suppress(LockLost, LeaseNotFound), block(kv, 1) as held:
        until(lambda: cluster.requests("PUT", "/v1/") or held.lost.is_set())


@lock_and_lease
def test_an_interrupted_release_is_repeated_in_the_background(kv, cluster, all_are_short, block):
    main = threading.get_ident()
    passes = hold_back_the_first_release(cluster, lambda: signal.pthread_kill(main, signal.SIGINT))
    previous = signal.signal(signal.SIGINT, signal.default_int_handler)
    try:
        with pytest.raises(KeyboardInterrupt), block(kv):
            pass
        until(lambda: is_free(cluster))
    finally:
        signal.signal(signal.SIGINT, previous)
        passes.set()


def test_a_repeated_revoke_spares_a_later_lease_with_the_same_id(kv, cluster, all_are_short, monkeypatch):
    def interrupted(plan):
        monkeypatch.delattr(kv._driver, "drive")
        kv._driver.drive(plan)
        cluster.ask("POST", "/v1/leases", {"id": "service", "ttl": "1h"})
        raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt), kv.grant(TTL_S, id="service"):
        monkeypatch.setitem(vars(kv._driver), "drive", interrupted)
    kv.close()
    assert (len(releases(cluster)), cluster.ask("GET", "/v1/leases/service")["ttl_ms"]) == (2, 3_600_000)


@lock_and_lease
def test_close_waits_for_the_release_that_another_thread_is_sending(
    kv, cluster, all_are_short, starts, block
):
    def work():
        with block(kv):
            pass

    passes = hold_back_the_first_release(cluster, lambda: None)
    with ThreadPoolExecutor(2) as threads:
        working = threads.submit(work)
        until(lambda: releases(cluster))
        closing = threads.submit(kv.close)
        until(lambda: starts.count == 2)
        passes.set()
        working.result(), closing.result()
    assert (len(releases(cluster)), is_free(cluster)) == (1, True)


@lock_and_lease
def test_a_signal_handler_that_closes_the_client_during_a_release_frees_the_claim(
    kv, cluster, all_are_short, block
):
    def closed_first(plan):
        del kv._driver.drive
        kv.close()
        kv._driver.drive(plan)

    with block(kv):
        kv._driver.drive = closed_first
    assert is_free(cluster)


@lock_and_lease
def test_a_release_that_meets_an_outage_goes_on_in_the_background(
    kv, cluster, all_are_short, monkeypatch, block
):
    monkeypatch.setattr("kvstore.client.coordination.RELEASE_S_MAX", 0.1)
    with block(kv):
        cluster.before = lambda seen: problem(503, "no-leader")
    cluster.before = None
    until(lambda: is_free(cluster))


@lock_and_lease
def test_a_block_ends_during_an_outage_although_no_thread_can_be_started(
    kv, cluster, all_are_short, starts, monkeypatch, block
):
    monkeypatch.setattr("kvstore.client.coordination.RELEASE_S_MAX", 0.1)
    with block(kv):
        cluster.before, starts.count_max = lambda seen: problem(503, "no-leader"), 0
    assert starts.count == 1


def test_claims_that_get_no_thread_are_lost_and_still_released(kv, cluster, starts):
    kv.queue("q").put("v")
    starts.count_max = 1
    with (
        pytest.raises(LockLost, match="no thread"),
        kv.lock("jobs", ttl=TTL_S) as held,
        pytest.raises(LeaseNotFound, match="no thread"),
        kv.grant(TTL_S) as lease,
    ):
        job = kv.queue("q", ttl=3600).take()
        until(lambda: all(each.lost.is_set() for each in (held, lease, job)))
        assert releases(cluster) == []
    starts.count_max = 1000
    until(lambda: is_free(cluster))


def test_an_acquire_that_cannot_start_the_timer_raises_and_frees_the_lock(kv, cluster, starts):
    starts.count_max = 0
    with pytest.raises(RuntimeError, match="can't start"):
        kv.lock("jobs", ttl=TTL_S).acquire()
    starts.count_max = 1000
    with kv.lock("jobs", ttl=TTL_S) as held:
        until(lambda: held._renewer._thread)
