"""`close` ends every call that waits. The calls here would wait longer than a test may run."""

# ruff: noqa: F811 - fixtures

import threading
from concurrent.futures import ThreadPoolExecutor, as_completed

import pytest

from kvstore.client import Client, OutcomeUnknown, Unavailable
from tests.support.either_client import cluster, kv  # noqa: F401
from tests.support.live_cluster import problem
from tests.support.processes import until


def errors_at_close(kv, calls, are_waiting):
    with ThreadPoolExecutor(len(calls)) as threads:
        running = [threads.submit(call) for call in calls]
        until(are_waiting)
        kv.close()
        errors = [each.exception() for each in running]
    assert all("the client is closed" in str(error) for error in errors), errors
    assert all(error.fields["reason"] == "client-closed" for error in errors)
    return [type(error) for error in errors]


def test_a_long_poll_and_a_watch_end(kv, cluster):
    calls = [lambda: kv.wait_for("k", wait=300), lambda: next(kv.watch(key="k"))]
    found = errors_at_close(kv, calls, lambda: cluster.requests() and cluster.requests(path="/v1/watch"))
    assert found == [Unavailable, Unavailable]


def test_a_watch_has_one_reader_whose_wait_ends_when_another_closes_it(kv):
    with kv.watch(key="k") as changes, ThreadPoolExecutor(2) as threads:
        readers = [threads.submit(list, changes) for _ in range(2)]
        refused = next(as_completed(readers))
        assert "another thread or task" in str(refused.exception())
        changes.close()
        assert [each.result() for each in readers if each is not refused] == [[]]


def test_a_second_reader_of_a_scan_does_not_get_the_same_page(kv, cluster):
    kv.put("k", "1")
    over, scan = threading.Event(), kv.scan()
    cluster.before = lambda seen: over.wait() and None
    with ThreadPoolExecutor(2) as threads:
        readers = [threads.submit(list, scan) for _ in range(2)]
        refused = next(as_completed(readers))
        over.set()
    assert isinstance(refused.exception(), RuntimeError)
    assert [len(each.result()) for each in readers if each is not refused] == [1]


def test_a_pause_between_attempts_ends(kv, cluster):
    busy = problem(429, "overloaded", {"Retry-After": "500"})
    cluster.before = lambda seen: busy if "/v1/kv" in seen.target else None
    assert errors_at_close(kv, [lambda: kv.get("k")], cluster.requests) == [Unavailable]


@pytest.mark.slow
def test_writes_that_were_sent_have_an_unknown_outcome_also_in_a_batch_or_a_shared_request(kv, cluster):
    def batch():
        with kv.batch() as made:
            made.put("held/b", "1")

    def are_sent():
        sent = b"".join(seen.target.encode() + seen.body for seen in cluster.seen)
        return all(name in sent for name in (b"held/b", b"held0", b"held1", b"held2"))

    kv.put("warm", "1")
    over = threading.Event()
    cluster.before = lambda seen: over.wait() and None
    calls = [batch, *(lambda number=number: kv.put(f"held{number}", "1") for number in range(3))]
    try:
        assert errors_at_close(kv, calls, are_sent) == [OutcomeUnknown] * 4
    finally:
        over.set()


@pytest.mark.slow
def test_a_candidate_leaves_the_queue_and_never_leads(kv, cluster):
    def campaign():
        with kv.elect("planner", "standby"):
            pass

    def waiting():
        return other.fetch("GET", "/v1/elections/planner")["waiting"]

    with Client(*cluster.endpoints, timeout=60) as other:
        with other.elect("planner", "first", ttl=600):
            assert errors_at_close(kv, [campaign], waiting) == [Unavailable]
            until(lambda: not waiting())
        assert other.leader("planner") is None


def test_a_closed_client_refuses_a_lock(kv):
    kv.close()
    with pytest.raises(Unavailable, match="closed"), kv.lock("jobs"):
        pass


def test_a_release_that_has_just_failed_is_not_repeated_for_a_closing_client(kv, cluster, monkeypatch):
    def refuse(seen):
        return problem(409, "read-only") if seen.method == "DELETE" else None

    monkeypatch.setattr("kvstore.client.coordination.AGAIN_S", 600)
    for kind in ("aio", "blocking"):
        monkeypatch.setattr(f"kvstore.client.{kind}.driver.BACKGROUND_S_MAX", 0.2)
    monkeypatch.setattr("kvstore.client.coordination.RELEASE_S_MAX", 600)
    monkeypatch.setattr("kvstore.client.blocking.coordination.LEAVE_S_MAX", 600)
    cluster.before = refuse
    kv.lock("jobs", ttl=600).acquire().release()
    kv.close()
    assert sum(seen.method == "DELETE" for seen in cluster.seen) == 1
