"""What lets a client show that it lives, and give up what it has lost, as a caller of HTTP sees it."""

import json

import pytest

from tests.sim.stages.script import N1, N2, Script

LOCK, WAIT = "/v1/locks/jobs", b'{"ttl": 3, "wait": 8}'


def started(level=7):
    script = Script()
    for machine in script.cluster.machines.values():
        machine.supported = level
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


def test_the_last_poll_leaves_the_queue():
    script = started()
    hold(script)
    number = json.loads(poll(script, 0).body)["poll"]
    assert waiting(script) == 1
    assert poll(script, number, b'{"ttl": 3, "wait": 0}').status == 409
    assert waiting(script) == 0


def test_below_level_7_a_request_waits_to_its_end_and_a_grant_names_no_generation():
    script = started(level=6)
    hold(script)
    assert poll(script, 0, b'{"ttl": 3, "wait": 3}').status == 409
    assert "KV-Generation" not in script.ask(N1, "POST", "/v1/leases", b'{"ttl": 9}').headers


@pytest.mark.parametrize("headers", [{"KV-Poll": "0"}, {"KV-Poll": "yes", "Idempotency-Key": "waiter"}])
def test_a_poll_that_cannot_work_is_refused_by_name(headers):
    answer = started().ask(N1, "POST", LOCK, WAIT, headers)
    assert (answer.status, b"KV-Poll" in answer.body) == (400, True)


def test_a_revoke_of_one_generation_spares_the_next():
    script = started()

    def grant():
        answer = script.ask(N1, "POST", "/v1/leases", b'{"ttl": 9, "id": "w"}')
        return f"/v1/leases/w?generation={answer.headers['KV-Generation']}"

    assert script.ask(N2, "DELETE", first := grant()).status == 200
    second = grant()
    assert [script.ask(N2, "DELETE", each).status for each in (first, second)] == [404, 200]
