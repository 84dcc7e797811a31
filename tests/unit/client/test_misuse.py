"""What a hurried caller gets from each public method of both clients: in an `if`, twice, after the object's
end, from another thread or event loop, without `await`, and in a namespace. A method without a row fails."""

import inspect
import re
import uuid
import warnings
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from typing import Any, NamedTuple
from urllib.parse import unquote_to_bytes

import pytest

from kvstore import client
from kvstore.client import AsyncClient, Client, LeaseNotFound, LockLost, Unavailable, op, when
from tests.support.either_client import Awaiting, client_of
from tests.support.live_cluster import LiveCluster

FULL, NEW = "~full", "~new"
"""A key that holds 1, and a key or name that is unused. No request may have them without the prefix."""


class Row(NamedTuple):
    """An outcome is the truth of the call's result, or the class of its error or warning."""

    call: Any
    first: Any
    second: Any
    ended: Any


def inside(block):
    with block as value:
        return value is not None


def entered(block):
    return block.__enter__()


def left(block):
    block.__exit__(None, None, None)


def in_batch(kv):
    with kv.batch() as batch:
        read = batch.get(FULL)
    return read.result()


def in_txn(kv):
    with kv.txn() as t:
        t.put(NEW, "1")
    return t.committed


def begun(t):
    t.put(NEW + "2", "1")
    return t


def with_job(kv):
    queue = kv.queue(NEW)
    queue.put("1")
    return queue


def batch_of(kv):
    block = kv.batch()
    batch = entered(block)
    return batch, lambda: left(block)


def ending(made, end):
    return made, lambda: end(made)


def typed_txn_of(kv):
    transaction, end = SUBJECTS["Transaction"](kv)
    return transaction.typed(int), end


SUBJECTS = {
    "Client": lambda kv: (kv, kv.close),
    "Batch": batch_of,
    "Transaction": lambda kv: ending(entered(begun(kv.txn())), left),
    "TypedTransaction": typed_txn_of,
    "Watch": lambda kv: ending(kv.watch(key=FULL, snapshot=True), lambda watch: watch.close()),
    "Lease": lambda kv: ending(kv.grant(60), lambda lease: lease.revoke()),
    "Lock": lambda kv: (kv.lock(NEW, wait=0), kv.close),
    "Held": lambda kv: ending(kv.lock(NEW).acquire(), lambda held: held.release()),
    "Typed": lambda kv: (kv.typed(int), kv.close),
    "Live": lambda kv: ending(entered(kv.typed(int).live(FULL)), lambda live: live.close()),
    "Queue": lambda kv: (with_job(kv), kv.close),
    "Job": lambda kv: ending(with_job(kv).take(), lambda job: job.ack()),
}
"""Each returns an object, and the function that ends it."""

CLOSED, ENDED, NO_ANSWER = Unavailable, RuntimeError, TypeError
ROWS = {
    "Client.put": Row(lambda kv: kv.put(NEW, ""), True, True, CLOSED),
    "Client.get": Row(lambda kv: kv.get(NEW), False, False, CLOSED),
    "Client.get_all": Row(lambda kv: all(kv.get_all(FULL, NEW)), False, False, CLOSED),
    "Client.delete": Row(lambda kv: kv.delete(FULL), True, False, CLOSED),
    "Client.delete_range": Row(lambda kv: kv.delete_range(FULL), True, False, CLOSED),
    "Client.delete_all": Row(lambda kv: kv.delete_all(), True, False, CLOSED),
    "Client.incr": Row(lambda kv: kv.incr(FULL, -1), NO_ANSWER, NO_ANSWER, CLOSED),
    "Client.touch": Row(lambda kv: kv.touch(NEW, 60), False, False, CLOSED),
    "Client.count": Row(lambda kv: kv.count(prefix=NEW), False, False, CLOSED),
    "Client.scan": Row(lambda kv: list(kv.scan(start=FULL)), True, True, CLOSED),
    "Client.wait_for": Row(lambda kv: kv.wait_for(FULL), True, True, CLOSED),
    "Client.watch": Row(lambda kv: inside(kv.watch(keys=[FULL, NEW])), True, True, CLOSED),
    "Client.explain": Row(lambda kv: kv.explain(NEW), True, True, CLOSED),
    "Client.fetch": Row(lambda kv: kv.fetch("GET", "/v1/info"), TypeError, TypeError, TypeError),
    "Client.commit": Row(lambda kv: kv.commit([when(NEW).absent()], [op.put(NEW, "")]), True, False, CLOSED),
    "Client.batch": Row(in_batch, True, True, CLOSED),
    "Client.txn": Row(in_txn, True, True, CLOSED),
    "Client.transact": Row(lambda kv: kv.transact(lambda t: t.get(FULL)), True, True, CLOSED),
    "Client.grant": Row(lambda kv: inside(kv.grant(60)), True, True, CLOSED),
    "Client.leases": Row(lambda kv: kv.leases() is None, False, False, CLOSED),
    "Client.lease_info": Row(lambda kv: kv.lease_info("none"), LeaseNotFound, LeaseNotFound, CLOSED),
    "Client.keep_alive": Row(lambda kv: kv.keep_alive("none"), LeaseNotFound, LeaseNotFound, CLOSED),
    "Client.revoke": Row(lambda kv: kv.revoke("none"), False, False, CLOSED),
    "Client.lock": Row(lambda kv: inside(kv.lock(NEW)), True, True, CLOSED),
    "Client.semaphore": Row(lambda kv: inside(kv.semaphore(NEW, 2)), True, True, CLOSED),
    "Client.elect": Row(lambda kv: inside(kv.elect(NEW, "me")), True, True, CLOSED),
    "Client.lead": Row(lambda kv: kv.lead(NEW, lambda held: held.is_held), True, True, CLOSED),
    "Client.leader": Row(lambda kv: kv.leader(NEW), False, False, CLOSED),
    "Client.observe": Row(lambda kv: next(kv.observe(NEW)), False, False, CLOSED),
    "Client.queue": Row(lambda kv: kv.queue(NEW).length(), False, False, CLOSED),
    "Client.schedules": Row(lambda kv: kv.schedules(NEW), False, False, CLOSED),
    "Client.queues": Row(lambda kv: kv.queues(NEW), False, False, CLOSED),
    "Client.typed": Row(lambda kv: kv.typed(int).get(FULL), True, True, CLOSED),
    "Client.namespace": Row(lambda kv: kv.namespace(NEW).get("a"), False, False, CLOSED),
    "Client.close": Row(lambda kv: kv.close(), False, False, False),
    "Batch.put": Row(lambda batch: batch.put(NEW, ""), NO_ANSWER, NO_ANSWER, ENDED),
    "Batch.get": Row(lambda batch: batch.get(NEW), NO_ANSWER, NO_ANSWER, ENDED),
    "Batch.delete": Row(lambda batch: batch.delete(NEW), NO_ANSWER, NO_ANSWER, ENDED),
    "Batch.incr": Row(lambda batch: batch.incr(NEW), NO_ANSWER, NO_ANSWER, ENDED),
    "Batch.add": Row(lambda batch: batch.add(op.get(NEW)), NO_ANSWER, NO_ANSWER, ENDED),
    "Transaction.put": Row(lambda t: t.put(NEW, ""), False, False, ENDED),
    "Transaction.delete": Row(lambda t: t.delete(FULL), False, False, ENDED),
    "Transaction.incr": Row(lambda t: t.incr(NEW), False, False, ENDED),
    "Transaction.enqueue": Row(lambda t: t.enqueue(NEW, ""), False, False, ENDED),
    "Transaction.ack": Row(lambda t: t.ack("a token"), TypeError, TypeError, TypeError),
    "Transaction.get": Row(lambda t: t.get(FULL), True, True, True),
    "Transaction.get_all": Row(lambda t: all(t.get_all(FULL, NEW)), False, False, False),
    "Transaction.scan": Row(lambda t: t.scan(prefix=FULL), True, True, True),
    "Transaction.count": Row(lambda t: t.count(prefix=FULL), True, True, True),
    "Transaction.typed": Row(lambda t: t.typed(int).get(FULL), True, True, True),
    "TypedTransaction.get": Row(lambda typed: typed.get(NEW), False, False, False),
    "TypedTransaction.scan": Row(lambda typed: typed.scan(prefix=FULL), True, True, True),
    "TypedTransaction.put": Row(lambda typed: typed.put(NEW, 0), False, False, ENDED),
    "TypedTransaction.update": Row(lambda typed: typed.update(FULL, lambda n: n - 1), False, True, ENDED),
    "TypedTransaction.encode": Row(lambda typed: typed.encode(1), True, True, True),
    "TypedTransaction.decode": Row(lambda typed: typed.decode(b"0"), False, False, False),
    "Transaction.commit": Row(lambda t: t.commit(), False, False, False),
    "Watch.begin": Row(lambda watch: watch.begin(), False, False, CLOSED),
    "Watch.next": Row(lambda watch: watch.next(None if watch.pos is None else 0), True, False, False),
    "Watch.close": Row(lambda watch: watch.close(), False, False, False),
    "Lease.keep_alive": Row(lambda lease: lease.keep_alive(), True, True, LeaseNotFound),
    "Lease.revoke": Row(lambda lease: lease.revoke(), True, False, False),
    "Lock.acquire": Row(lambda lock: lock.acquire(blocking=False), True, False, CLOSED),
    "Lock.info": Row(lambda lock: lock.info(), False, False, CLOSED),
    "Lock.free": Row(lambda lock: lock.free(1), client.Conflict, client.Conflict, CLOSED),
    "Lock.locked": Row(lambda lock: lock.locked(), False, False, CLOSED),
    "Lock.release": Row(lambda lock: lock.release(), RuntimeError, RuntimeError, RuntimeError),
    "Held.check": Row(lambda held: held.check(), False, False, LockLost),
    "Held.release": Row(lambda held: held.release(), False, ENDED, ENDED),
    "Typed.get": Row(lambda typed: typed.get(NEW), False, False, CLOSED),
    "Typed.scan": Row(lambda typed: list(typed.scan(prefix=FULL)), True, True, CLOSED),
    "Typed.put": Row(lambda typed: typed.put(NEW, 0), True, True, CLOSED),
    "Typed.update": Row(lambda typed: typed.update(FULL, lambda number: number - 1), False, True, CLOSED),
    "Typed.live": Row(lambda typed: inside(typed.live(FULL)), True, True, CLOSED),
    "Typed.encode": Row(lambda typed: typed.encode(1), True, True, True),
    "Typed.decode": Row(lambda typed: typed.decode(b"0"), False, False, False),
    "Live.close": Row(lambda live: live.close(), False, False, False),
    "Queue.put": Row(lambda queue: queue.put(""), True, True, CLOSED),
    "Queue.put_many": Row(lambda queue: queue.put_many(["", ""]), True, True, CLOSED),
    "Queue.running": Row(lambda queue: queue.running(), False, False, CLOSED),
    "Queue.waiting": Row(lambda queue: queue.waiting(), True, True, CLOSED),
    "Queue.delayed": Row(lambda queue: queue.delayed(), False, False, CLOSED),
    "Queue.cancel": Row(lambda queue: queue.cancel(0), False, False, CLOSED),
    "Queue.schedule": Row(lambda queue: queue.schedule("s", "", every="1h"), False, False, CLOSED),
    "Queue.unschedule": Row(lambda queue: queue.unschedule("s"), False, False, CLOSED),
    "Queue.take": Row(lambda queue: (job := queue.take(wait=0)) and inside(job), True, False, CLOSED),
    "Queue.length": Row(lambda queue: queue.length(), True, True, CLOSED),
    "Queue.info": Row(lambda queue: queue.info(), True, True, CLOSED),
    "Queue.delete": Row(lambda queue: queue.delete(), True, False, CLOSED),
    "Queue.peek": Row(lambda queue: queue.peek(), True, True, CLOSED),
    "Queue.dead_letters": Row(lambda queue: queue.dead_letters(), False, False, CLOSED),
    "Queue.retry_dead": Row(lambda queue: queue.retry_dead(), False, False, CLOSED),
    "Queue.delete_dead": Row(lambda queue: queue.delete_dead(), False, False, CLOSED),
    "Queue.work": Row(lambda queue: queue.work(lambda job: queue.stop(), concurrency=1), False, False, False),
    "Queue.stop": Row(lambda queue: queue.stop(), False, False, False),
    "Job.check": Row(lambda job: job.check(), False, False, client.ItemLost),
    "Job.ack": Row(lambda job: job.ack(), False, False, False),
    "Job.release": Row(lambda job: job.release(), False, False, ENDED),
}
WITHOUT_ROW = {"Client.from_env", "Batch.settle"}
"""A constructor, and a method that only the clients call."""
VALUES = {"Pending", "Compare"}
"""Exported classes that have methods, but no client and no end. `test_endings.py` has their truth."""


def test_every_public_method_has_a_row():
    found = {
        f"{name.removeprefix('Async')}.{member}"
        for name in set(client.__all__) - VALUES
        if inspect.isclass(kind := getattr(client, name)) and not issubclass(kind, Exception)
        for member, _ in inspect.getmembers(kind, inspect.isroutine)
        if not member.startswith("_")
    }
    assert found - WITHOUT_ROW == set(ROWS)


@contextmanager
def subject(kind, name):
    """Each subject has its own cluster, because a closed client's last request can still arrive later."""
    prefix = f"{uuid.uuid4().hex}/"
    with LiveCluster() as cluster, client_of(kind, *cluster.endpoints, timeout=60) as root:
        root.put(prefix + FULL, "1")
        made, end = SUBJECTS[name.partition(".")[0]](root.namespace(prefix))
        yield made, end, cluster
        outcome(end)
    for seen in cluster.seen:
        sent = unquote_to_bytes(seen.target) + seen.body.replace(b"%2F", b"/")
        assert not re.search(b"(?<!%b)(~full|~new)" % prefix.encode(), sent), seen


def outcome(call, *args):
    try:
        result = call(*args)
        with warnings.catch_warnings(action="error"):
            return bool(result)
    except Exception as error:  # noqa: BLE001 - compared with the row
        return type(error)


@pytest.mark.slow
@pytest.mark.parametrize("kind", [Client, AsyncClient])
@pytest.mark.parametrize("name", ROWS)
def test_twice_from_another_thread_and_after_the_end(kind, name):
    row = ROWS[name]
    with subject(kind, name) as (made, *_), ThreadPoolExecutor(1) as thread:
        first = thread.submit(outcome, row.call, made).result()
        assert (first, outcome(row.call, made)) == (row.first, row.second)
    with subject(kind, name) as (made, end, _):
        end()
        assert outcome(row.call, made) == row.ended


class Forgetful(Awaiting):
    """Drops the first result that it should await."""

    def run(self, function, /, *args, **keywords):
        result = function(*args, **keywords)
        if inspect.isawaitable(result):
            raise LookupError
        return result


AWAITED = [
    name
    for name in ROWS
    if name in ("Lock.acquire", "Lock.release")  # plain functions that return a coroutine
    or inspect.iscoroutinefunction(
        getattr(getattr(client, "Async" + name.partition(".")[0], None), name.partition(".")[2], None)
    )
]


@pytest.mark.slow
@pytest.mark.parametrize("name", AWAITED)
def test_without_await_python_warns_and_on_another_loop_nothing_is_sent(name):
    row = ROWS[name]
    with subject(AsyncClient, name) as (made, _, cluster), client_of(AsyncClient, "127.0.0.1:1") as other:
        cluster.seen.clear()
        with pytest.warns(RuntimeWarning, match="never awaited"):
            outcome(row.call, Forgetful(made.loop, made.target))
        found = outcome(row.call, Awaiting(other.loop, made.target))
        assert found is RuntimeError or found is row.first is TypeError
        # A live value or a watch lists its key in the background, at any moment.
        listing = ["/v1/kv?start="] if name.startswith(("Live.", "Watch.")) else []
        background = ("/v1/watch", "/v1/routes", *listing)
        assert not [seen for seen in cluster.seen if not seen.target.startswith(background)]
