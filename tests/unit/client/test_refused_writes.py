"""Workers and leaders live through a store that is full or closed, and no job pays for it."""

# ruff: noqa: F811 - fixtures

import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager

import pytest

from kvstore.client import op, when
from kvstore.client.base.supervisor import is_excused
from kvstore.errors import DiskFull, QuotaExceeded, ReadOnly
from tests.support.either_client import cluster, kv, loop_over  # noqa: F401
from tests.support.store_states import closed, full

WAIT_S = 60


@pytest.fixture(autouse=True)
def _short_pauses(monkeypatch):
    for module in ("supervisor", "worker"):
        monkeypatch.setattr(f"kvstore.client.base.{module}.PAUSE_S", 0.005)


@contextmanager
def running(function, *arguments, stop=lambda: None, **keywords):
    with ThreadPoolExecutor(1) as pool:
        result = pool.submit(function, *arguments, **keywords)
        try:
            yield
            result.result(WAIT_S)
        finally:
            stop()


def end_after_refusals(cluster, state, *actions):
    """Ends the state when the third request for one of these actions arrives."""
    seen_count = 0

    def before(seen):
        nonlocal seen_count
        seen_count += any(each in seen.target for each in actions)
        if seen_count == 3:
            state.close()

    cluster.before = before


@pytest.mark.parametrize("keys", [["{q}a", "{q}b"], [*"abcdefgh"]], ids=["one shard", "several shards"])
def test_a_full_disk_takes_exactly_the_transactions_that_add_nothing(cluster, kv, keys):
    cluster.fill({key.encode(): b"1" for key in keys})
    queue, deletes = kv.queue("q", ttl=600), [op.delete(key) for key in keys]
    queue.put("a")
    with full(cluster):
        for adding in (op.put("{q}c", ""), op.incr("{q}c"), op.enqueue("q", "")):
            for then, otherwise in (([*deletes, adding], []), (deletes, [adding])):
                with pytest.raises(DiskFull):
                    kv.commit([when(keys[0]).exists()], then, otherwise)
        assert kv.touch(keys[0], 600)
        job = queue.take()
        with kv.txn() as t:
            for item in t.get_all(*keys):
                t.delete(item.key)
            t.ack(job)
        assert (any(kv.get_all(*keys)), queue.info().held) == (False, 0)


def test_a_job_that_a_full_disk_refuses_keeps_its_deliveries_and_is_logged_once(cluster, kv, caplog):
    queue, deliveries, has_repeated = kv.queue("q", retry_after=0, max_deliveries=1), [], threading.Event()
    queue.put("a")

    def handle(job):
        deliveries.append(job.deliveries)
        if job.deliveries == 3:
            has_repeated.set()
        kv.incr("done")
        queue.stop()

    with ExitStack() as worker, full(cluster):
        worker.enter_context(running(queue.work, handle, stop=queue.stop))
        assert has_repeated.wait(WAIT_S)
    assert (deliveries[:3], kv.get("done").text, queue.info().dead) == ([1, 2, 3], "1", 0)
    [line] = [each.message for each in caplog.records if each.name == "kvstore.client"]
    assert "until the store takes writes" in line


@pytest.mark.parametrize("way", ["work", "loop"])
def test_a_job_that_ends_while_the_store_is_closed_is_acknowledged_afterwards(cluster, kv, way):
    queue, state, values = kv.queue("q", ttl=600), ExitStack(), []
    queue.put_many(["first", "last"])

    def handle(job):
        values.append(job.text)
        if job.text == "last":
            queue.stop()
        else:
            state.enter_context(closed(cluster))
            end_after_refusals(cluster, state, "/ack", "/turn")

    state.enter_context(closed(cluster))
    end_after_refusals(cluster, state, "/take", "/turn")
    if way == "work":
        queue.work(handle, concurrency=1)
    for job in loop_over(queue):
        with job:
            handle(job)
    assert (values, queue.info().held) == (["first", "last"], 0)


@pytest.mark.parametrize("refusing", [full, closed])
def test_a_leader_whose_write_is_refused_campaigns_again(cluster, kv, refusing):
    state, fences = ExitStack(), []

    def job(held):
        fences.append(held.fence)
        if len(fences) == 1:
            state.callback(cluster.advance, 601)  # A closed store has refused the resignation.
            state.enter_context(refusing(cluster))
            end_after_refusals(cluster, state, "/elections/")
        kv.incr("runs")

    kv.lead("boss", job, ttl=600)
    assert (len(fences), kv.get("runs").text) == (2, "1")


def test_a_job_is_excused_only_if_a_refused_write_is_its_whole_failure():
    wrapped, later, cycle = ValueError(), ValueError(), ValueError()
    wrapped.__cause__, later.__context__, cycle.__cause__ = ReadOnly(), ReadOnly(), cycle
    assert all(map(is_excused, [DiskFull(), wrapped, ExceptionGroup("", [DiskFull(), wrapped])]))
    assert not any(map(is_excused, [QuotaExceeded(), later, cycle, ExceptionGroup("", [DiskFull(), later])]))
