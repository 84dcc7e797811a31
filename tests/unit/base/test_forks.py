"""Per-process state detects a fork by the pid, whether or not the fork runs Python's hooks.

Each scenario runs in its own process, away from the threads of the cluster.
"""

import asyncio
import os
import subprocess
import sys
import threading
from functools import partial

import pytest

from kvstore.apps import (
    AsyncExperiments,
    AsyncLimiter,
    AsyncNearCache,
    Cache,
    Experiments,
    Limiter,
    NearCache,
    SharedCache,
)
from kvstore.apps.flags import experiments
from kvstore.client import AsyncClient, Client, LeaseNotFound, Unavailable
from tests.support.forks import fork_without_hooks, forks_with_threads, in_child
from tests.support.live_cluster import LiveCluster, problem
from tests.support.processes import until

pytestmark = forks_with_threads


@pytest.fixture
def cluster():
    with LiveCluster() as made:
        yield made


@pytest.fixture(params=[os.fork, fork_without_hooks])
def worker(request):
    return partial(in_child, fork=request.param)


def sessions(cluster):
    return [seen.headers["kv-session"] for seen in cluster.requests("PUT")]


def put_experiment(kv, variant):
    kv.fetch("PUT", "/v1/experiments/e", {"variants": {variant: 1}})


@pytest.mark.slow
def test_each_worker_writes_under_a_session_of_its_own(cluster, worker):
    def master():
        kv = Client(*cluster.endpoints)
        kv.put("started", "yes")
        return [worker(lambda key=key: kv.put(key, "paid").replayed) for key in "ab"]

    assert in_child(master) == [False, False]
    assert len(set(sessions(cluster))) == 3


@pytest.mark.slow
@pytest.mark.parametrize("keeps_loop", [False, True])
def test_so_does_each_worker_with_an_async_client(cluster, worker, keeps_loop):
    def master():
        kv, loop = AsyncClient(*cluster.endpoints), asyncio.new_event_loop()
        loop.run_until_complete(kv.put("started", "yes"))
        run = loop.run_until_complete if keeps_loop else asyncio.run
        return [worker(lambda key=key: run(kv.put(key, "paid")).replayed) for key in "ab"]

    assert in_child(master) == [False, False]
    assert len(set(sessions(cluster))) == 3


@pytest.mark.slow
def test_a_worker_that_closes_what_it_inherited_leaves_the_master_alone(cluster, worker):
    def master():
        kv = Client(*cluster.endpoints)
        with kv.watch(prefix="w/", timeout=10) as watch:
            kv.put("a", "1")
            worker(lambda: (watch.close(), kv.close()))
            kv.put("w/1", "x")
            return next(watch).key

    assert in_child(master) == b"w/1"
    assert len(cluster.requests("GET", "/v1/watch")) == 1
    assert cluster.requests("POST", "/v1/batch") == [], "the worker ended its master's session"


@pytest.mark.slow
def test_a_worker_keeps_the_files_that_have_taken_the_numbers_of_sockets(cluster):
    def work(kv, numbers):
        opened = os.open(os.devnull, os.O_WRONLY)
        for number in numbers:
            os.dup2(opened, number)
        kv.get("a")
        return [os.path.samestat(os.fstat(number), os.fstat(opened)) for number in numbers]

    def master():
        kv = Client(*cluster.endpoints)
        kv.put("a", "1")
        numbers = [each.fileno() for each in kv._driver.pool._sockets]
        return in_child(lambda: work(kv, numbers), fork_without_hooks)

    assert set(in_child(master)) == {True}


@pytest.mark.slow
def test_a_worker_neither_holds_nor_gives_back_what_its_master_has(cluster, worker):
    def work(kv, held, lease):
        believes = held.is_held or not held.lost.is_set() or lease.remaining > 0
        with pytest.raises(LeaseNotFound, match="forked"), lease:
            pass
        kv.close()
        return believes

    def master():
        kv = Client(*cluster.endpoints)
        with kv.lock("jobs", ttl=60) as held:
            lease = kv.grant(60)
            return worker(lambda: work(kv, held, lease))

    assert in_child(master) is False
    assert len(cluster.requests("DELETE", "/v1/")) == 1, "only the master's release of its lock"


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["process", "shared", "near"])
def test_a_worker_does_not_wait_for_a_load_of_its_master(cluster, worker, kind):
    def master():
        kv, begun = Client(*cluster.endpoints), threading.Event()
        caches = {"process": Cache(9), "shared": SharedCache(kv, "c", replicated=True)}
        cache = caches.get(kind) if kind in caches else NearCache(kv, prefix="")
        load = lambda key: (begun.set(), threading.Event().wait())  # noqa: E731
        threading.Thread(target=cache.get_or_load, args=("k", load), daemon=True).start()
        begun.wait()
        if kind == "near":
            until(lambda: cache._copies.are_current)
        return worker(lambda: cache.get_or_load("k", lambda key: b"own"))

    assert in_child(master) == b"own"


@pytest.mark.slow
def test_a_worker_keeps_the_entries_of_a_cache(worker):
    cache = Cache(9)
    cache.put("warm", 1)
    assert in_child(lambda: worker(lambda: (cache.put("own", 2), cache.get("warm"))[1])) == 1


@pytest.mark.slow
def test_a_worker_does_not_wait_for_the_lock_of_a_cache(worker):
    def master():
        begun = threading.Event()
        cache = Cache(9, weigh=lambda value: 1 if value else (begun.set(), threading.Event().wait()))
        cache.put("a", 1)
        threading.Thread(target=cache.put, args=("stuck", 0), daemon=True).start()
        begun.wait()
        return worker(lambda: (cache.get("a"), cache.get_or_load("b", len), cache.get("b")))

    assert in_child(master) == (1, 1, 1)


@pytest.mark.slow
def test_a_worker_does_not_wait_for_the_lock_of_a_limiter(worker, monkeypatch):
    monkeypatch.setattr("kvstore.apps.limits.limiter.HELD_S_MAX", 0.01, raising=False)
    limiter = Limiter("1/minute")
    limiter._counters._lock.acquire()
    assert in_child(lambda: worker(lambda: [limiter.allow("ann"), limiter.allow("ann")])) == [True, False]


@pytest.mark.slow
def test_workers_share_a_limit(cluster, worker):
    cluster.put_policy("all", {"by": "all", "rate": "3/minute"})

    def master():
        limiter = Limiter(Client(*cluster.endpoints))
        limiter.check()
        return [worker(lambda: limiter.check().allowed) for _ in range(4)]

    assert in_child(master) == [True, True, False, False]


@pytest.mark.slow
def test_a_worker_learns_of_a_policy_that_is_newer_than_its_masters_copy(cluster, worker):
    def add_policy(kv):
        kv.fetch("PUT", "/v1/limits/policies/all", {"by": "all", "rate": 1, "period": "minute"})

    def master():
        kv, other = Client(*cluster.endpoints), AsyncClient(*cluster.endpoints)
        limiter, async_limiter = Limiter(kv), AsyncLimiter(other)
        limiter.check()
        loop = asyncio.new_event_loop()
        loop.run_until_complete(async_limiter.check())
        worker(
            lambda: (add_policy(kv), limiter.check(user="ann"), asyncio.run(async_limiter.check(user="bob")))
        )

    in_child(master)
    bodies = b"".join(seen.body for seen in cluster.limit_requests)
    assert b"ann" in bodies
    assert b"bob" in bodies


@pytest.mark.slow
def test_a_worker_answers_from_no_copy_of_its_master(cluster, worker):
    def work(kv, flags, near):
        put_experiment(kv, "new")
        kv.put("cfg/a", "new")
        return flags.variant("e", user="ann").name, near.get("cfg/a")

    def master():
        kv = Client(*cluster.endpoints)
        put_experiment(kv, "old")
        kv.put("cfg/a", "old")
        flags, near = Experiments(kv), NearCache(kv, prefix="cfg/")
        flags.ready()
        until(lambda: near.get("cfg/a") and len(near._copies.values))
        return worker(lambda: work(kv, flags, near))

    assert in_child(master) == ("new", b"new")


@pytest.mark.slow
def test_nor_does_a_worker_with_an_async_client(cluster, worker):
    async def read(flags, near):
        await flags.ready()
        while not len(near._copies.values):
            await near.get("cfg/a")
        return flags.variant("e", user="ann").name, await near.get("cfg/a")

    def write(value):
        with Client(*cluster.endpoints) as kv:
            put_experiment(kv, value)
            kv.put("cfg/a", value)

    def work(flags, near):
        write("new")
        with pytest.raises(Unavailable, match="have not been read in this process"):
            flags.variant("e", user="ann")
        assert near.peek("cfg/a") == (None, False)
        return asyncio.run(read(flags, near))

    def master():
        write("old")
        kv, loop = AsyncClient(*cluster.endpoints), asyncio.new_event_loop()
        flags, near = AsyncExperiments(kv), AsyncNearCache(kv, prefix="cfg/")
        loop.run_until_complete(read(flags, near))
        return worker(lambda: work(flags, near))

    assert in_child(master) == ("new", b"new")


def test_a_worker_that_starts_in_an_outage_goes_on_with_its_masters_experiments(cluster, monkeypatch):
    def work(flags):
        with pytest.raises(Unavailable):
            flags.ready(0)
        return flags.variant("e", user="ann").name

    with Client(*cluster.endpoints) as kv, Experiments(kv) as flags:
        put_experiment(kv, "old")
        flags.ready()
        monkeypatch.setattr(experiments, "FIRST_S", 0.05)
        cluster.before = lambda seen: problem(503, "unavailable")
        assert in_child(lambda: work(flags)) == "old"


WINDOWS = """
import asyncio, concurrent.futures.thread, os, select, sys
del os.fork, os.register_at_fork, select.poll
sys.modules.update(dict.fromkeys(["fcntl", "grp", "pwd", "resource", "termios", "uvloop"]))
from kvstore.apps import *
from kvstore.client import *
with Client(*sys.argv[1:]) as kv:
    print([kv.incr("n").value for _ in range(3)])
"""


@pytest.mark.slow
def test_the_client_needs_nothing_that_windows_lacks(cluster):
    done = subprocess.run([sys.executable, "-c", WINDOWS, *cluster.endpoints], capture_output=True, text=True)
    assert done.stdout == "[1, 2, 3]\n", done.stderr
