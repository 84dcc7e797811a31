"""What lets a client show that it lives, and give up what it has lost, as a caller of HTTP sees it."""

import json

import pytest

from kvstore.store.queues.queries import HOLDS_SEARCHED_MAX
from tests.sim.stages.script import N1, N2, N3, Script
from tests.sim.world.slices import slices

LOCK, WAIT = "/v1/locks/jobs", b'{"ttl": 3, "wait": 8}'
DUE, FRESH = {"value": "due", "delay": 12}, {"value": "fresh"}


def started():
    script = Script()
    script.start()
    script.run(1)
    return script


def hold(script):
    token = json.loads(script.ask(N1, "POST", LOCK, b'{"ttl": 600}').body)["token"]
    return f"{LOCK}/{token}"


def poll(script, number, body=WAIT):
    return script.ask(N2, "POST", LOCK, body, {"Idempotency-Key": "waiter", "KV-Poll": str(number)})


def waiting(script):
    return json.loads(script.ask(N1, "GET", LOCK).body)["waiting"]


def test_a_waiter_keeps_its_place_between_polls():
    script = started()
    held, number = hold(script), json.loads(poll(script, 0).body)["poll"]
    later = script.send(N1, "POST", LOCK, b'{"ttl": 3, "wait": 100}')
    for _ in range(20):
        answer = poll(script, number)
        assert (answer.status, json.loads(answer.body)["poll_ms"]) == (202, 1000)
        number = json.loads(answer.body)["poll"]
    script.ask(N1, "DELETE", held)
    assert (poll(script, number).status, later.is_done) == (200, False)


@pytest.mark.parametrize("was_answer_read", [True, False])
def test_the_last_poll_leaves_the_queue(was_answer_read):
    script = started()
    hold(script)
    number = json.loads(poll(script, 0).body)["poll"]
    assert waiting(script) == 1
    assert poll(script, number * was_answer_read, b'{"ttl": 3, "wait": 0}').status == 409
    assert waiting(script) == 0


@pytest.mark.parametrize("headers", [{"KV-Poll": "0"}, {"KV-Poll": "yes", "Idempotency-Key": "waiter"}])
def test_a_poll_that_cannot_work_is_refused_by_name(headers):
    answer = started().ask(N1, "POST", LOCK, WAIT, headers)
    assert (answer.status, b"KV-Poll" in answer.body) == (400, True)


def test_an_outage_does_not_extend_the_wait_of_one_request():
    script = started()
    hold(script)
    script.send(N1, "POST", LOCK, b'{"ttl": 3, "wait": 20}')
    script.run(1)
    script.kill(N1)
    script.restart(N1)
    lose_majority(script, 40)
    assert waiting(script) == 0


def test_a_request_that_entered_late_keeps_no_place_beyond_its_wait():
    script = started()
    hold(script)
    script.part(N1, N2, N3)
    script.run(3)
    script.send(N1, "POST", LOCK, b'{"ttl": 3, "wait": 60}')
    lose_majority(script, 40)
    assert waiting(script) == 1
    script.kill(N1)
    script.restart(N1)
    lose_majority(script, 35)
    assert waiting(script) == 0


def test_a_lock_that_was_granted_as_an_outage_began_is_withdrawn_after_it():
    script = started()
    script.lead(N1, 0)
    script.sift(lambda source, target, message: target != N1)
    caller = script.send(N1, "POST", LOCK, b'{"ttl": 600}')
    script.run(0.05)
    lose_majority(script, 60)
    assert (caller.status, script.ask(N1, "GET", LOCK).status) == (504, 404)


def lose_majority(script, seconds):
    script.part(N1, N2, N3)
    script.part(N2, N3)
    script.run(seconds)
    script.mend()
    script.run(5)


def test_a_revoke_of_one_generation_spares_the_next():
    script = started()

    def grant():
        answer = script.ask(N1, "POST", "/v1/leases", b'{"ttl": 9, "id": "w"}')
        return f"/v1/leases/w?generation={answer.headers['KV-Generation']}"

    assert script.ask(N2, "DELETE", first := grant()).status == 200
    second = grant()
    assert [script.ask(N2, "DELETE", each).status for each in (first, second)] == [404, 200]


@pytest.mark.parametrize(("outage_s", "later_s"), [(70, 0), (20, 45)])
@pytest.mark.parametrize(("is_renewed", "statuses"), [(False, (201, 404)), (True, (412, 200))])
def test_a_grant_replaces_a_lease_that_only_an_outage_keeps_alive(outage_s, later_s, is_renewed, statuses):
    script = started()

    def grant():
        return script.ask(N1, "POST", "/v1/leases", b'{"ttl": 60, "id": "w"}').status

    assert (grant(), script.ask(N1, "PUT", "/v1/kv/old?lease=w", b"x").status) == (201, 201)
    script.kill(N2, N3)
    script.run(outage_s)
    script.start(N2, N3)
    script.run(2)
    if later_s:
        assert grant() == 412
    if is_renewed:  # Without the outage, a renewal this early would not be written.
        assert script.ask(N1, "PUT", "/v1/leases/w/keepalive").status == 200
    script.run(later_s)
    assert script.get(N1, "old").status == 200
    status = grant()
    assert (grant(), script.ask(N1, "PUT", "/v1/kv/new?lease=w", b"x").status) == (412, 201)
    script.run(2)
    assert (status, script.get(N1, "old").status, script.get(N1, "new").status) == (*statuses, 200)


def test_an_outage_that_ends_in_a_restart_counts_for_keys_but_not_for_jobs():
    script = started()
    script.ask(N1, "PUT", "/v1/kv/code?ttl=20s", b"x")
    script.ask(N1, "POST", "/v1/queues/q/items", b"x")
    script.ask(N1, "POST", "/v1/queues/q/take?ttl=20s")
    script.run(1)
    script.kill(N2, N3)
    script.run(40)
    script.kill(N1)
    script.start(N1, N2)
    script.run(2)
    assert script.get(N1, "code").status == 404
    assert json.loads(script.ask(N1, "GET", "/v1/queues/q").body)["waiting"] == 0
    assert len(json.loads(script.ask(N1, "GET", "/v1/queues/q/running").body)["items"]) == 1


def test_a_node_that_stops_leaves_a_polling_waiter_its_place_and_says_so():
    script = started()
    hold(script)
    number = json.loads(poll(script, 0).body)["poll"]
    script.process(N2).node.router.end_waits()
    refusal = poll(script, number)
    script.run(1)
    assert (refusal.status, waiting(script)) == (429, 1)
    script.ask(N1, "DELETE", f"{LOCK}/{json.loads(refusal.body)['token']}")
    assert waiting(script) == 0


def test_in_a_burst_a_renewal_is_written_without_a_query(monkeypatch):
    script = started()
    script.ask(N1, "POST", "/v1/leases", b'{"ttl": 4, "id": "w"}')
    script.run(2)
    monkeypatch.setattr("kvstore.base.budget.Budget.is_busy", True)
    monkeypatch.delattr("kvstore.node.leases.keepalive.FindLeases")
    assert json.loads(script.ask(N2, "PUT", "/v1/leases/w/keepalive").body)["ttl_ms"] == 4000
    assert script.ask(N2, "PUT", "/v1/leases/other/keepalive").status == 404


def test_a_dead_holders_lease_ends_although_the_leaders_log_is_always_behind():
    script = started()
    script.lead(N1)
    script.ask(N1, "POST", "/v1/leases", b'{"ttl": 3, "id": "w"}')
    disk = script.cluster.machines[N1].disk
    disk.low = disk.high = 0.6
    for _ in range(100):
        script.send(N1, "PUT", "/v1/kv/busy", b"x")
        script.run(0.1)
    assert not script.replica(N1).has_applied_all
    assert script.ask(N2, "GET", "/v1/leases/w").status == 404


@pytest.mark.parametrize("ttl_s", [1, 3])
def test_a_renewed_lease_outlasts_the_leaders_backlog_of_entries(ttl_s):
    script = started()
    script.lead(N1)
    script.ask(N1, "POST", "/v1/leases", b'{"ttl": %d, "id": "w"}' % ttl_s)
    leader, slow_until = script.replica(N1), script.world.now + 12
    with slices(1, lambda each: 0.03 if each is leader and script.world.now < slow_until else 0):
        for turn in range(480):
            if turn < 150:
                script.send(N1, "PUT", f"/v1/kv/k{turn}", b"x")
            if turn % (10 * ttl_s) == 0:
                script.send(N1, "PUT", "/v1/leases/w/keepalive")
            script.run(1 / 30)
    assert script.ask(N1, "GET", "/v1/leases/w").status == 200


def test_expiry_waits_for_a_short_backlog_and_the_renewal_behind_it():
    script = started()
    script.lead(N1)
    leader, pauses = script.replica(N1), iter([0.7])
    for name in (b"dead", b"living"):
        script.ask(N1, "POST", "/v1/leases", b'{"ttl": 2, "id": "%s"}' % name)
    script.run(1.8)
    script.put(N1, "k", "x")
    with slices(1, lambda each: each is leader and next(pauses, 0)):
        script.send(N1, "PUT", "/v1/kv/k", b"x")
        script.run(0.05)
        assert leader.committed
        assert script.ask(N1, "PUT", "/v1/leases/living/keepalive").status == 200
    script.run(1)
    assert script.ask(N1, "GET", "/v1/leases/dead").status == 404


def on_queue(script, method, action, body=None):
    answer = script.ask(N1, method, f"/v1/queues/q/{action}", json.dumps(body).encode() if body else b"")
    assert answer.status < 300, answer.body
    return json.loads(answer.body or b"{}")


def after_an_outage(held_count, others):
    """Return the script, and a job among the held ones."""
    script = started()
    for done in range(0, held_count, 100):
        count = min(100, held_count - done)
        on_queue(script, "POST", "batch", {"items": [{"value": "held"}] * count})
        jobs = on_queue(script, "POST", "turn", {"take": count, "ttl": 10})["jobs"]
    if others:
        on_queue(script, "POST", "batch", {"items": others})
    script.part(N1)
    script.part(N2)
    script.run(12)
    script.mend()
    script.run(5)
    return script, jobs[0]


@pytest.mark.parametrize(
    ("held_count", "others", "expected"),
    [
        (30, [DUE], "due"),
        (HOLDS_SEARCHED_MAX, [DUE], "due"),
        (2 * HOLDS_SEARCHED_MAX + 100, [DUE], "due"),
        (HOLDS_SEARCHED_MAX + 100, [], None),
        (16, [DUE, FRESH], "due"),
    ],
)
def test_a_peek_shows_what_a_take_gets_behind_holds_that_an_outage_has_extended(held_count, others, expected):
    script, _ = after_an_outage(held_count, others)
    assert on_queue(script, "GET", "peek").get("value") == expected
    assert on_queue(script, "POST", "take").get("value") == expected


@pytest.mark.parametrize("held_count", [1, 16, 2100])
def test_an_ordered_take_gets_the_due_item_behind_extended_holds_first(held_count):
    script, _ = after_an_outage(held_count, [DUE, FRESH])
    values = [on_queue(script, "POST", "take?ordered=1").get("value") for _ in range(3)]
    assert values == ["due", "fresh", None]


def test_extended_holds_hide_nothing():
    script, job = after_an_outage(2100, [DUE, FRESH])
    counts = json.loads(script.ask(N1, "GET", "/v1/queues/q").body)
    assert (counts["waiting"], counts["held"]) == (2, 2100)
    assert on_queue(script, "GET", "peek")["value"] == "due"
    turn = on_queue(script, "POST", "turn", {"ack": [job["token"]], "take": 3, "ordered": True})
    assert (turn["acked"], [each["value"] for each in turn["jobs"]]) == ([True], ["due", "fresh"])


def test_a_take_that_waits_behind_extended_holds_writes_nothing_until_a_job_comes_back():
    script, job = after_an_outage(40, [])
    replicas = script.process(N1).node.host.replicas.values()
    first, second = (script.send(N2, "POST", "/v1/queues/q/take?wait=30s") for _ in range(2))
    script.run(0.5)
    before = [each.core.last_index for each in replicas]
    script.run(1)
    assert [each.core.last_index for each in replicas] == before
    on_queue(script, "POST", f"{job['token']}/release?delay=100ms")
    script.run(0.5)
    assert first.is_done != second.is_done
    script.run(5)
    assert first.is_done
    assert second.is_done
