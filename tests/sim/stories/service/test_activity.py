"""Hot keys and slow requests, from all ports and all nodes."""

import json
from unittest.mock import patch

import pytest

from kvstore.ports.redis.resp.port import RedisPort
from tests.sim.stages.script import N1, N2, N3, Script
from tests.support.redis_calls import PortClient


def _started() -> Script:
    script = Script()
    script.start()
    script.lead(N1)
    return script


def _activity(script: Script) -> dict:
    return json.loads(script.ask(N1, "GET", "/v1/activity").body)


@pytest.mark.slow
def test_the_view_adds_up_all_nodes_and_names_one_that_is_down() -> None:
    script = _started()
    for node in (N1, N2, N3):
        script.put(node, "hot", "secret")
    script.put(N1, "warm", "secret")
    script.get(N1, "warm")
    found = _activity(script)
    assert ([each["key"] for each in found["hot_keys"]], found["missing"]) == (["hot", "warm"], [])
    assert "secret" not in str(found)
    script.kill(N3)
    script.run(21.0)
    assert _activity(script) == {**found, "hot_keys": [], "missing": [N3]}


def test_rejections_are_added_up_by_policy_and_subject_and_name_no_secret() -> None:
    script = _started()

    def send(node, method: str, route: str, **body) -> None:
        headers = {"Content-Type": "application/json"}
        assert (
            script.ask(node, method, f"/v1/limits/{route}", json.dumps(body).encode(), headers).status == 200
        )

    send(N1, "PUT", "policies/pair", by=["user", "ip"], rate="1/hour")
    send(N1, "PUT", "policies/trial", by="user", rate="1/hour", shadow=True)
    script.run(2.0)
    for node in (N1, N2, N3):
        send(node, "POST", "check", user="ann", ip="10.0.0.1")
        send(node, "POST", "peek", user="ann", ip="10.0.0.1")
        for subject in ("secret", "sha256:7f"):
            send(node, "POST", "check", limits=[{"name": "own", "subject": subject, "rate": "1/hour"}])
    send(N2, "POST", "check", user="ann")
    assert _activity(script)["rejections"] == [
        {"policy": None, "count": 4, "subjects": [{"subject": ["sha256:7f"], "count": 2}]},
        {"policy": "pair", "count": 2, "subjects": [{"subject": ["user:ann", "ip:10.0.0.1"], "count": 2}]},
        {"policy": "trial", "count": 1, "subjects": [{"subject": ["user:ann"], "count": 1}]},
    ]


def test_a_slow_request_is_listed_and_a_long_poll_is_not() -> None:
    script = _started()
    script.put(N2, "polled", "v")
    revision = script.get(N2, "polled").head.split(b"ETag: ")[1].split(b"\r")[0].decode()
    script.ask(N2, "GET", "/v1/kv/polled?wait=300ms", headers={"If-None-Match": revision})
    script.part(N2)
    script.put(N2, "a%2Fb", "v", KV_Timeout="300ms")
    script.mend()
    script.run(2.0)
    [slow] = _activity(script)["slow_requests"]
    assert (slow["node"], slow["operation"], slow["key"], slow["status"]) == (N2, "put", "a/b", "504")
    assert slow["duration_ms"] >= 300


def test_the_redis_port_reports_keys_and_no_other_arguments() -> None:
    script = _started()
    client = PortClient(
        RedisPort(script.process(N2).api.service.backend, script.process(N2).redis.service),
        lambda: script.run(0.2),
    )
    with patch("kvstore.ports.redis.resp.pipeline.SLOW_S", 0.0):
        assert client.send("SELECT 3", "SET k secret") == ["+OK", "+OK"]
        client.send("MULTI", "GET k", "EXEC")
    found = _activity(script)
    [hot] = found["hot_keys"]
    assert (hot["database"], hot["key"], hot["reads_per_s"]) == (3, "k", hot["writes_per_s"])
    assert [(row["operation"], row.get("key")) for row in found["slow_requests"]] == [
        ("exec", None),
        ("set", "k"),
    ]
    assert "secret" not in str(found)


def test_a_slow_redis_write_that_a_quota_refused_has_the_status_oom() -> None:
    script = _started()
    script.ask(N1, "PUT", "/v1/quotas/q", b'{"redis":0,"max_keys":0}', {"Content-Type": "application/json"})
    client = PortClient(
        RedisPort(script.process(N2).api.service.backend, script.process(N2).redis.service),
        lambda: script.run(0.2),
    )
    with patch("kvstore.ports.redis.resp.pipeline.SLOW_S", 0.0):
        client.send("SET k v")
    assert [row["status"] for row in _activity(script)["slow_requests"]] == ["OOM"]
