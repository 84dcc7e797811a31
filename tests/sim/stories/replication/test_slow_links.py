"""Nodes that are far apart, or so busy that each message waits: requests take longer, and none fails."""

import json

import pytest

from tests.sim.stages.bank import JSON
from tests.sim.stages.script import N1, N2, N3, Script

PUTS = json.dumps({"then": [{"op": "put", "key": key, "value": ""} for key in "abcdef"]}).encode()
REQUESTS = [
    ("PUT", "/v1/kv/a", b"1"),
    ("GET", "/v1/kv/a", b""),
    ("GET", "/v1/kv/a?consistency=lease", b""),
    ("POST", "/v1/txn", PUTS),
    ("GET", "/v1/kv?prefix=", b""),
    ("POST", "/v1/leases", b'{"ttl": 60}'),
    ("POST", "/v1/backup", b""),
    ("GET", "/v1/backup/meta", b""),
    ("GET", "/v1/cluster", b""),
    ("GET", "/readyz", b""),
]


@pytest.mark.slow
@pytest.mark.parametrize("delay_s", [0.08, 0.2])
def test_every_node_serves_over_slow_links(delay_s: float) -> None:
    script = Script(shards=4)
    script.start()
    for shard, name in enumerate((N1, N2, N3)):
        script.lead(name, shard)
    script.network.faults.delay_low = script.network.faults.delay_high = delay_s
    failed = []
    for name in (N1, N2, N3):
        for method, target, body in REQUESTS:
            response = script.ask(name, method, target, body, JSON)
            if response.status not in (200, 201):
                failed.append((name, method, target, response.body))
    assert not failed, "\n".join(map(str, failed))
    script.check()


def test_leases_and_their_keys_are_not_listed_one_shard_after_the_other() -> None:
    script = Script(shards=16)
    script.start()
    assert script.ask(N1, "POST", "/v1/leases", b'{"ttl": 60, "id": "mine"}', JSON).status == 201
    keys = sorted(f"k{number}" for number in range(50))
    for key in keys:
        assert script.ask(N1, "PUT", f"/v1/kv/{key}?lease=mine").status == 201
    script.network.faults.delay_low = script.network.faults.delay_high = 0.03
    soon = {"KV-Timeout": "900ms"}
    listed, shown = (script.ask(N1, "GET", target, b"", soon) for target in ("/v1/leases", "/v1/leases/mine"))
    assert (listed.status, shown.status) == (200, 200)
    assert [each["lease"] for each in json.loads(listed.body)["leases"]] == ["mine"]
    assert json.loads(shown.body)["keys"] == keys
