"""Work queues on whole clusters: waiting, retries, callers that leave, full disks, splits and snapshots."""

import json
from random import Random
from unittest.mock import patch

import pytest

from kvstore.service.coordination.queues import Queue
from tests.sim.clients.queue_clients import QueueClient
from tests.sim.runs.bad_day import full_disks
from tests.sim.stages.script import N1, N2, N3, Script

PATH = "/v1/queues/mail"
ONCE = {"KV-Session": "a" * 32, "KV-Sequence": "1"}


def started(nodes=3):
    script = Script(nodes=nodes)
    script.start()
    script.lead(N1)
    return script


def put(script, value, at=N1, headers=None):
    response = script.ask(at, "POST", f"{PATH}/items", value.encode(), headers)
    assert response.status == 201, response
    return json.loads(response.body)["id"]


def take(script, query="", at=N1, headers=None):
    response = script.ask(at, "POST", f"{PATH}/take{query}", b"", headers)
    assert response.status in (200, 204), response
    return json.loads(response.body) if response.status == 200 else None


def end(script, job, action="ack", at=N1, headers=None):
    """The status, or the error's code."""
    method = "PUT" if action == "keepalive" else "POST"
    response = script.ask(at, method, f"{PATH}/{job['token']}/{action}", b"", headers)
    return json.loads(response.body).get("code", response.status)


def counts(script, at=N1):
    found = json.loads(script.ask(at, "GET", PATH).body)
    return found["waiting"], found["held"]


def drained(script, at=N1):
    return [job["value"] for job in iter(lambda: take(script, at=at), None)]


@pytest.mark.slow
def test_an_item_comes_back_after_its_ttl_and_its_old_token_is_refused() -> None:
    script = started()
    put(script, "a")
    first = take(script, "?ttl=2s")
    script.run(1.5)
    assert end(script, first, "keepalive") == 200
    script.run(1.5)
    assert (take(script), counts(script, N2)) == (None, (0, 1))
    script.run(0.7)
    assert counts(script, N2) == (1, 0)
    assert end(script, first) == "item-lost"
    second = take(script, at=N3)
    assert (second["id"], second["deliveries"]) == (first["id"], 2)
    assert [end(script, first, action) for action in ("ack", "release", "keepalive")] == ["item-lost"] * 3
    assert (end(script, second), counts(script)) == (200, (0, 0))
    assert script.replica(N1).machine.key_count == 0


def test_a_waiting_take_gets_an_item_that_comes_back_without_a_write() -> None:
    script = started()
    put(script, "a")
    take(script, "?ttl=2s")
    waiting = script.send(N2, "POST", f"{PATH}/take?wait=30s")
    script.run(1.8)
    assert not waiting.is_done
    script.run(0.5)
    assert waiting.status == 200


@pytest.mark.slow
def test_a_put_wakes_one_waiting_take_at_each_node() -> None:
    script = started()
    waiting = [script.send(at, "POST", f"{PATH}/take?wait=5s") for at in (N1, N2, N3) * 10]
    script.run(0.5)
    with patch.object(Queue, "write_all", autospec=True, side_effect=Queue.write_all) as write:
        put(script, "a")
        script.run(0.5)
    assert [each.status for each in waiting if each.is_done] == [200]
    assert write.call_count <= 1 + 3
    script.run(10.0)
    assert sorted(each.status for each in waiting) == [200] + [204] * 29
    assert [script.process(at).node.router.wait_count for at in (N1, N2, N3)] == [0, 0, 0]


@pytest.mark.slow
@pytest.mark.parametrize("size", [1, 50_000])
def test_a_retried_put_take_and_ack_take_effect_once_also_under_another_leader(size) -> None:
    script = started()
    numbered = [ONCE | {"KV-Sequence": str(number)} for number in (1, 2, 3)]
    item_id = put(script, "a" * size, headers=numbered[0])
    put(script, "b")
    job = take(script, headers=numbered[1])
    script.kill(N1)
    script.lead(N2)
    assert put(script, "a" * size, N3, numbered[0]) == item_id
    assert take(script, at=N3, headers=numbered[1]) == job
    assert [end(script, job, at=at, headers=numbered[2]) for at in (N2, N3)] == [200, 200]
    assert script.ask(N2, "POST", f"{PATH}/take", b"", numbered[0]).status == 422
    assert drained(script, N2) == ["b"]


def test_a_take_that_found_nothing_can_try_again_under_its_identity() -> None:
    script = started(1)
    assert take(script, headers=ONCE) is None
    put(script, "a")
    assert take(script, headers=ONCE) is not None


def test_a_take_whose_caller_has_left_loses_nothing() -> None:
    script = started()
    waiting = script.send(N2, "POST", f"{PATH}/take?wait=30s")
    script.run(0.5)
    script.cluster.hang_up(N2, waiting.request)
    put(script, "a")
    script.part(N1)
    writing = script.send(N1, "POST", f"{PATH}/take")
    script.run(0.05)
    script.cluster.hang_up(N1, writing.request)
    script.mend()
    script.run(1.0)
    job = take(script)
    assert job is not None, "the item is held for a caller that has left"
    assert job["deliveries"] == 1


def test_an_abandoned_take_does_not_release_the_item_that_its_retry_holds() -> None:
    script = started()
    put(script, "a")
    script.cut(N1, N2)
    first = script.send(N2, "POST", f"{PATH}/take", b"", ONCE)
    script.run(0.1)
    assert counts(script) == (0, 1)
    script.cluster.hang_up(N2, first.request)
    job = take(script, headers=ONCE)
    script.mend()
    script.lead(N3)  # N2 sends its take again, and so learns the result
    script.run(1.0)
    assert take(script) is None, "two workers hold the item"
    assert end(script, job) == 200


def test_on_a_full_disk_only_a_put_is_refused() -> None:
    script = Script(nodes=1)
    full_disks.prepare(script.cluster, 600.0)
    script.start()
    for value in "abc":
        put(script, value)
    full_disks.leave_free(script.cluster, N1, full_disks.FREE_BYTES_MIN - 1)
    script.run(1.5)
    assert script.ask(N1, "POST", f"{PATH}/items", b"d").status == 507
    first, second = take(script), take(script)
    assert [end(script, first, "keepalive"), end(script, first), end(script, second, "release")] == [200] * 3
    assert json.loads(script.ask(N1, "DELETE", PATH).body) == {"deleted": 2}


@pytest.mark.slow
def test_items_holds_and_waiting_takes_survive_a_split() -> None:
    script = started()
    for value in "abc":
        put(script, value)
    job = take(script, "?ttl=10m")
    waiting = script.send(N2, "POST", "/v1/queues/other/take?wait=60s")
    script.split(2)
    assert script.ask(N3, "POST", "/v1/queues/other/items", b"x").status == 201
    script.run(0.5)
    assert (waiting.status, end(script, job), drained(script)) == (200, 200, ["b", "c"])
    script.check()


@pytest.mark.slow
def test_the_checker_accepts_a_crowd_that_loses_its_leader() -> None:
    script = started()
    clients = [QueueClient(script.cluster, number, Random(number), ["mail"]) for number in range(6)]
    clients[0].crowd = clients
    for client in clients:
        client.start()
    script.run(3.0)
    script.kill(N1)
    script.run(5.0)
    for client in clients:
        client.is_stopped = True
    script.run(8.0)
    acked = [each for client in clients for each in client.own.operations if each.kind == "ack_job"]
    problems = clients[0].check()
    assert not problems, problems
    assert sum(bool(each.result) for each in acked) > 10
