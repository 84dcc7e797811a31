"""Every public call is interrupted, cancelled, or loses its client at each of its steps.

A call that is interrupted, cancelled or closed at any step hangs no other, and nothing is applied twice.
"""

import inspect
import re
import subprocess
import sys
import threading
import uuid
from collections import Counter
from contextlib import suppress
from pathlib import Path

import pytest

from kvstore import apps, client
from kvstore.client import Client
from tests.support.live_cluster import LiveCluster
from tests.unit.client.interruptions import strikes
from tests.unit.client.interruptions.strikes import NAMES, Steps, TimeLimit, raising

ROOT = Path(__file__).parents[4]
SEED = 1
STRIKES = {
    "time-limit": (strikes.strike_threads, TimeLimit),
    "alarm": (strikes.strike_threads, TimeoutError),
    "close": (strikes.strike_threads, None),
    "cancel": (strikes.strike_tasks, False),
    "async-close": (strikes.strike_tasks, True),
}
NOT_USED = {"Client.from_env", "Verdict.problem", "Cache.get"}
"""The first two touch nothing shared. Each cache replaces the last by a method of its entries."""


@pytest.fixture
def address():
    with LiveCluster() as cluster:
        limit = {"rate": "1000000/hour", "algorithm": "token-bucket"}
        cluster.put_policy("exact", limit | {"by": "user"})
        cluster.put_policy("ahead", limit | {"by": "key", "prefetch": 0.1})
        cluster.ask("PUT", "/v1/experiments/button", {"variants": {"red": 1}})
        cluster.ask("PUT", "/v1/caches/pages", {"capacity": "1MiB"})
        before = set(threading.enumerate())
        yield cluster.endpoints[0]
        for thread in set(threading.enumerate()) - before:
            if thread.is_alive():
                thread.join(strikes.HUNG_S)
            assert not thread.is_alive(), "it has outlived its client"
        with Client(*cluster.endpoints, timeout=60) as kv:
            assert [item for item in kv.scan(prefix="once/") if item.value != b"1"] == []
        puts = Counter()
        while jobs := cluster.ask("POST", "/v1/queues/once/turn", {"take": 256, "ttl": "1h"})["jobs"]:
            puts.update(job["value"] for job in jobs)
        assert set(puts.values()) <= {1}


def test_the_uses_make_every_call_of_the_reference(address):
    called = set()
    sys.setprofile(lambda frame, *_: called.add(frame.f_code))
    try:
        strikes.use_all(address)
    finally:
        sys.setprofile(None)
    page, missing = (ROOT / "docs/reference/python.md").read_text().partition("\n## Errors")[0], set()
    for name, method in re.findall(r"^#### `(\w+)\.(\w+)`", page, re.MULTILINE):
        kind = getattr(client, name, None) or getattr(apps, name)
        if inspect.unwrap(getattr(kind, method)).__code__ not in called:
            missing.add(f"{name}.{method}")
    assert missing == NOT_USED


@pytest.mark.parametrize("strike", STRIKES)
def test_shared_requests_survive_a_sample_of_strikes(address, strike):
    run, how = STRIKES[strike]
    assert run(address, "use_incr", how, SEED, 40 if run is strikes.strike_threads else 5)


@pytest.mark.slow
@pytest.mark.parametrize("strike", STRIKES)
def test_all_calls_survive_a_sample_of_strikes(address, strike):
    run, how = STRIKES[strike]
    assert sum(run(address, name, how, f"{SEED}{name}{strike}", 89) for name in NAMES)


@pytest.mark.slow
def test_an_acquire_that_is_interrupted_at_any_step_leaves_the_lock_free(address):
    assert strikes.strike_threads(address, "use_acquire", strikes.TimeLimit, SEED, 1)


@pytest.mark.parametrize("is_recorded", [False, True])
def test_an_interrupted_acquire_leaves_the_lock_free_while_its_exception_is_kept(address, is_recorded):
    def interrupted(held, caller):
        if is_recorded:
            own(held, caller)
        raise TimeLimit

    with Client(address, timeout=60) as kv:
        lock = kv.lock("job")
        own, lock._own = lock._own, interrupted
        with pytest.raises(TimeLimit) as kept:
            lock.acquire()
        del lock._own
        lock.acquire(wait=20)
        lock.release()
        assert kept.tb


@pytest.mark.soak
@pytest.mark.timeout(1800)
@pytest.mark.parametrize("name", NAMES)
@pytest.mark.parametrize("strike", STRIKES)
def test_a_call_survives_a_strike_at_each_step(address, strike, name):
    run, how = STRIKES[strike]
    assert run(address, name, how, SEED, 1)


@pytest.mark.slow
@pytest.mark.parametrize("reader", ["watch", "scan"])
def test_an_interrupted_reader_goes_on_without_a_gap_or_a_repeat(address, reader, monkeypatch):
    def read():
        while len(seen) < len(keys):
            seen.append(next(found).key)

    monkeypatch.setattr("kvstore.client.api_calls.PAGE_ITEMS", 2)
    steps, keys = Steps(is_deep=reader == "watch"), [b"{a}1", b"{a}2", b"{a}3"]
    with Client(address, timeout=60) as root:
        while not steps.passed or steps.where:
            kv, seen = root.namespace(f"{uuid.uuid4().hex}/"), []
            with kv.watch(prefix="{a}", timeout=strikes.HUNG_S) as changes:
                for key in keys:
                    kv.put(key, "v")
                found = changes if reader == "watch" else kv.scan(limit=len(keys))
                with suppress(TimeoutError):
                    steps.run(read, raising(TimeoutError))
                read()
            assert sorted(seen) == keys, steps.where


LATE = """
import atexit, sys, threading
from tests.unit.client.interruptions.strikes import use_all

def late():
    use_all(sys.argv[1])
    print("done")

"""


@pytest.mark.slow
@pytest.mark.parametrize(
    "start",
    [
        "threading.Thread(target=lambda: (threading.main_thread().join(), late())).start()",
        "atexit.register(late)",
    ],
    ids=["thread", "atexit"],
)
def test_all_calls_work_after_the_main_thread_has_ended(address, start):
    command = [sys.executable, "-c", LATE + start, address]
    done = subprocess.run(command, cwd=ROOT, text=True, capture_output=True, check=True)
    assert done.stdout == "done\n", done.stderr


IMPORTS = """
import sys, threading
from kvstore.client import Client

def note(event, arguments):
    if event == "import" and (is_direct or threading.current_thread() is not threading.main_thread()):
        print(arguments[0])

kv = Client(sys.argv[1], timeout=60, direct=(is_direct := sys.argv[2] == "True"))
sys.addaudithook(note)
with kv.grant(60), kv.lock("l"), kv.txn() as t, kv.watch(key="k"), kv.batch() as batch:
    t.enqueue(kv.queue("q"), "v"), batch.get("k")
kv.incr("k"), kv.get("k"), kv._driver.core.sites, kv.namespace("n").count(prefix="k")
kv.queue("q").take().ack()
kv.close()
"""


@pytest.mark.slow
@pytest.mark.parametrize("direct", [True, False])
def test_only_a_one_shot_client_imports_in_a_call_and_only_in_the_callers_thread(address, direct):
    command = [sys.executable, "-c", IMPORTS, address.replace("127.0.0.1", "localhost"), str(direct)]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, check=True)
    assert (done.stdout, done.stderr) == (b"", b"")
