"""Holds the table of round trips in docs/operations/production.md, and its advice to keep the defaults."""

import json
import re
from itertools import permutations
from pathlib import Path

import pytest

from tests.sim.stages.script import N1, N2, N3, Script

PAGE = Path(__file__).parents[4] / "docs/operations/production.md"


def spread(round_trip_s: float) -> Script:
    script = Script(shards=2)
    script.network.faults.delay_high = script.network.faults.delay_low
    script.network.delays.update(dict.fromkeys(permutations((N1, N2, N3), 2), round_trip_s / 2))
    script.start()
    script.lead(N1, 0, 1)
    return script


def test_operations_take_the_round_trips_that_the_manual_lists() -> None:
    round_trip_s = 0.15
    script = spread(round_trip_s)
    one, other = script.cluster.key_in(0), script.cluster.key_in(1)

    def puts(field: str, *keys: str) -> str:
        return json.dumps({field: [{"op": "put", "key": key, "value": "v"} for key in keys]})

    def round_trips(node: str, method: str, target: str, body: str = "") -> int:
        """Of the last of three requests, so that leases are in use."""
        for number in range(3):
            script.run(2 * round_trip_s)
            began = script.world.now
            response = script.ask(node, method, target.format(f"{node}-{number}"), body.encode())
            assert response.status < 300, response
        return round((script.world.now - began) / round_trip_s, 1)

    script.ask(N1, "POST", "/v1/leases", b'{"id": "kept", "ttl": "1h"}')
    requests = {
        "a write of one key": ("PUT", f"/v1/kv/{one}", "v"),
        "a get": ("GET", f"/v1/kv/{one}"),
        "a get with `consistency=lease`": ("GET", f"/v1/kv/{one}?consistency=lease"),
        "a get with `consistency=stale`": ("GET", f"/v1/kv/{one}?consistency=stale"),
        "a page of a scan": ("GET", "/v1/kv?prefix=k"),
        "a batch of writes": ("POST", "/v1/batch", puts("ops", one, other)),
        "a transaction in one shard": ("POST", "/v1/txn", puts("then", one)),
        "a transaction across shards": ("POST", "/v1/txn", puts("then", one, other)),
        "taking a free lock": ("POST", "/v1/locks/{}", '{"ttl": "1h"}'),
        "renewing a lease": ("PUT", "/v1/leases/kept/keepalive"),
        "a put into a queue": ("POST", "/v1/queues/jobs/items", "job"),
        "a take from a queue": ("POST", "/v1/queues/jobs/take?ttl=1h"),
    }
    found = {name: [round_trips(node, *each) for node in (N1, N2)] for name, each in requests.items()}
    rows = re.findall(r"^\| (.+) \| (\d) \| (\d) \|$", PAGE.read_text(), re.MULTILINE)
    assert found == {name: [int(near), int(far)] for name, near, far in rows}


@pytest.mark.parametrize("round_trip_ms", [2, 40, 150])
def test_the_default_timeouts_keep_a_leader_and_replace_a_lost_one(round_trip_ms: int) -> None:
    script = spread(round_trip_ms / 1000)
    term, key = script.replica(N1).core.term, script.cluster.key_in(0)
    script.run(20.0)
    assert script.replica(N1).core.term == term
    script.part(N1)
    script.run_until(lambda: script.leader() in (N2, N3), 4.0, "another node leads")
    assert script.put(N2, key, "v").status == 201
