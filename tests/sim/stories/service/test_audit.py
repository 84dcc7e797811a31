"""The audit lines of all ports and all nodes."""

import json
import logging

import pytest

from kvstore.backup.archive import moments
from kvstore.node.telemetry import audit
from kvstore.ports.redis.resp.port import RedisPort
from tests.sim.stages.script import N1, N2, N3, Script
from tests.support.redis_calls import PortClient

JSON = {"Content-Type": "application/json"}


def _started() -> Script:
    script = Script()
    script.start()
    script.lead(N1)
    return script


def _redis(script: Script) -> PortClient:
    process = script.process(N2)
    return PortClient(RedisPort(process.api.service.backend, process.redis.service), lambda: script.run(0.5))


def _recent(script: Script, query: str = "") -> dict:
    return json.loads(script.ask(N1, "GET", f"/v1/audit{query}").body)


def _lines(script: Script, query: str = "") -> list[tuple]:
    return [(it["action"], it["facts"], it["outcome"]) for it in _recent(script, query)["lines"]]


def test_any_node_shows_the_lines_of_all_and_names_one_that_is_down() -> None:
    script = _started()
    script.put(N1, "u/1", "secret")
    script.ask(N2, "DELETE", "/v1/kv?prefix=u/")
    script.ask(N2, "DELETE", "/v1/kv?prefix=u/&confirm=1")
    script.run(1.0)
    script.ask(N1, "DELETE", "/v1/quotas/none")
    script.kill(N3)
    deleted = ("delete range", {"prefix": "u/", "deleted": "1"}, "ok")
    assert _lines(script) == [deleted, ("quota remove", {"subject": "none"}, "not-found")]
    assert _lines(script, "?match=PREFIX%3Du/&limit=1") == [deleted]
    assert _recent(script)["missing"] == [N3]


def test_a_search_finds_a_node_and_anonymous_and_says_that_there_is_more() -> None:
    script = _started()
    for node, queue in ((N1, "a"), (N2, "b"), (N2, "c")):
        script.ask(node, "DELETE", f"/v1/queues/{queue}")
    assert [facts["subject"] for _, facts, _ in _lines(script, f"?match={N2}")] == ["b", "c"]
    assert len(_lines(script, "?match=anonymous")) == 3
    queries = (f"?match={N2}&limit=1", f"?match={N2}&limit=2", "?limit=2", "?limit=3")
    assert [_recent(script, each)["more"] for each in queries] == [True, False, True, False]


def test_a_cancel_names_its_job_and_an_unschedule_its_schedule() -> None:
    script = _started()
    script.ask(N1, "POST", "/v1/queues/q/cancel?id=7")
    script.ask(N1, "DELETE", "/v1/schedules/q/nightly")
    assert _lines(script) == [
        ("queue cancel", {"subject": "q", "id": "7", "deleted": "0"}, "ok"),
        ("queue unschedule", {"subject": "q", "schedule": "nightly", "deleted": "0"}, "ok"),
    ]


def test_a_key_finds_the_ranges_in_which_it_lies_and_a_text_does_not() -> None:
    script = _started()
    long = "x" * 300
    ranges = ("prefix=u/", "start=a%00&end=a0", "start=%FF", f"prefix={long}")
    for each in ranges:
        script.ask(N2, "DELETE", f"/v1/kv?{each}&confirm=*")
    script.ask(N2, "DELETE", "/v1/kv?prefix=refused&confirm=some")
    script.ask(N2, "DELETE", "/v1/queues/delete%20range")
    lines = _lines(script)
    for key, at in (("u/42", 0), ("a/1", 1), ("%FF1", 2), (f"{long}1", 3)):
        assert _lines(script, f"?key={key}") == [lines[at]], key
    for query in ("key=u", "key=a", "key=a0", "key=refused", "key=z", "match=u/42"):
        assert _lines(script, f"?{query}") == [], query
    assert script.ask(N1, "GET", "/v1/audit?key=a&match=b").status == 400


def test_a_key_finds_a_range_whose_bounds_differ_only_where_they_are_cut() -> None:
    script, long = _started(), "x" * 300
    script.ask(N2, "DELETE", f"/v1/kv?start={long}a&end={long}c&confirm=*")
    assert [len(_lines(script, f"?key={key}")) for key in (f"{long}b", "x")] == [1, 0]


def test_a_flag_s_line_tells_off_from_on_and_a_revoked_lease_has_one() -> None:
    script = _started()
    for body in (b'{"enabled": false}', b'{"enabled": true}'):
        script.ask(N1, "PUT", "/v1/experiments/f", body, JSON)
    script.ask(N1, "PUT", "/v1/limits/policies/p", b'{"by": "ip", "rate": "1/hour", "shadow": true}', JSON)
    script.ask(N1, "POST", "/v1/leases", b'{"id": "w", "ttl": "1h"}', JSON)
    script.ask(N1, "DELETE", "/v1/leases/w")
    assert _lines(script) == [
        ("experiment set", {"subject": "f", "state": "off"}, "ok"),
        ("experiment set", {"subject": "f", "state": "on"}, "ok"),
        ("policy set", {"subject": "p", "state": "shadow"}, "ok"),
        ("lease revoke", {"subject": "w"}, "ok"),
    ]


def test_the_time_precedes_a_slow_act() -> None:
    script = _started()
    script.part(N1)
    sent_ms = script.process(N1).api.service.backend.runtime.wall_s() * 1000
    script.ask(N1, "DELETE", "/v1/queues/q", headers={"KV-Timeout": "300ms"})
    [line] = _recent(script)["lines"]
    assert abs(moments.parse(line["time"], 0) - sent_ms) < 20, "it is not the time of the request"
    assert line["outcome"] == audit.UNKNOWN


@pytest.mark.slow
@pytest.mark.parametrize(
    ("commands", "last", "lines"),
    [
        (["FLUSHDB"], "+OK", [("redis flushdb", {"database": "3"}, "ok")]),
        (["FLUSHALL"], "+OK", [("redis flushall", {}, "ok")]),
        (["FLUSHALL secret"], "-ERR syntax error", [("redis flushall", {}, "failed")]),
        (["SCRIPT FLUSH", "DEL k"], 1, [("redis script flush", {}, "ok")]),
        (["MULTI", "GET k", "FLUSHDB", "EXEC"], [b"v", "+OK"], [("redis flushdb", {"database": "3"}, "ok")]),
        (
            ["MULTI", "FLUSHDB x", "EXEC"],
            ["-ERR syntax error"],
            [("redis flushdb", {"database": "3"}, "failed")],
        ),
        (["WATCH k", "DEL k", "MULTI", "FLUSHDB", "EXEC"], None, []),
        (
            ["EVAL return(redis.call(ARGV[1])) 0 flushdb"],
            "+OK",
            [("redis flushdb", {"database": "3", "script": "true"}, "ok")],
        ),
    ],
)
def test_a_flush_has_one_line_however_it_is_sent(commands: list[str], last: object, lines: list) -> None:
    script = _started()
    assert _redis(script).send("SELECT 3", "SET k v", *commands)[-1] == last
    assert _lines(script) == lines


def test_a_flush_whose_client_leaves_has_a_line() -> None:
    script = _started()
    connection = _redis(script).connection
    connection.receive(b"FLUSHDB\r\n")
    connection.on_lost()
    assert _lines(script) == [("redis flushdb", {"database": "0"}, audit.UNKNOWN)]


def test_every_way_to_write_a_gateway_token_shows_only_its_id() -> None:
    script, key = _started(), "_gateway/tokens/" + "a" * 64
    put, delete = {"op": "put", "key": key, "value": "secret"}, {"op": "delete", "key": key}
    script.put(N2, key, "secret")
    script.ask(N2, "POST", "/v1/batch", json.dumps({"ops": [delete]}).encode(), JSON)
    script.ask(N2, "POST", "/v1/txn", json.dumps({"then": [put], "else": [delete]}).encode(), JSON)
    _redis(script).send("SELECT 16", f"GET {key}", f"DEL {key}")
    script.put(N2, "_gateway/answers/a", "v")
    expected = [(f"gateway token {verb}", {"subject": "a" * 16}, "ok") for verb in ("set", "remove")]
    assert _lines(script) == expected * 2


@pytest.mark.slow
def test_repeats_share_a_line_and_displace_no_rare_one(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(audit, "BURST_LINES_MAX", 3)
    monkeypatch.setattr(audit, "KEPT_LINES_MAX", 3)
    script = _started()
    caplog.set_level(logging.INFO, "kvstore.audit")
    script.ask(N1, "DELETE", "/v1/queues/q")
    for prefix in "aaaabcde":
        script.ask(N1, "DELETE", f"/v1/kv?prefix={prefix}&confirm=*")
    assert _lines(script)[-1][1] == {"deleted": "0", "count": "2"}
    script.run(audit.QUIET_S)
    logged = [json.loads(each.getMessage()) for each in caplog.records if each.name == "kvstore.audit"]
    counts = [(line.get("prefix"), line.get("count")) for line in logged[1:]]
    assert counts == [("a", None), ("a", 3), ("b", None), ("c", None), (None, 2)]
    assert [line[0] for line in _lines(script)] == ["queue delete", "delete range", "delete range"]
