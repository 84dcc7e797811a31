"""Callers that hold little still get room for retries and watches, when others have taken all of it."""

import json
from itertools import count, takewhile

from msgspec.structs import replace
from multidict import CIMultiDict, CIMultiDictProxy

from kvstore.base.config.settings import Limits, Sessions
from kvstore.base.http.messages import Request
from kvstore.node.telemetry.metrics import NodeMetrics
from kvstore.server.measures import measures_of
from kvstore.server.scrape import fill_holders
from kvstore.service.diagnosis import checks
from kvstore.service.diagnosis.samples import ClusterSample, Metrics, NodeScrape
from tests.sim.stages.script import N1, N2, Script
from tests.support.api_node import Reply


def started():
    sections = {"sessions": Sessions(bytes_max=16_000, lifetime_s=30), "limits": Limits(watchers_max=128)}
    script = Script(shards=1, edit=lambda config: replace(config, **sections))
    script.start()
    script.lead(N1)
    script.run(3)
    return script


def ask(script, address, method, target, body=b"", key=None):
    headers = {"Content-Type": "application/json"} | (
        {"Idempotency-Key": f'"{address}-{key}"'} if key else {}
    )
    request = Request(method, target, CIMultiDictProxy(CIMultiDict(headers)), body, address, reply := Reply())
    script.process(N2).api.handle(request)
    script.run_until(lambda: request.is_answered, 5, "an answer")
    return request, reply


def warnings(script):
    fill_holders(metrics := NodeMetrics(), script.process(N2).node)
    scrapes = {N2: NodeScrape(Metrics(measures_of(metrics).series))}
    found = checks._holders(ClusterSample(0.0, None, [], [], scrapes))
    assert all(each.state == checks.WARNING for each in found)
    return "".join(each.found for each in found)


def test_two_busy_callers_leave_room_for_the_retries_of_others():
    script = started()

    def accepted(address):
        return next(n for n in count() if ask(script, address, "PUT", "/v1/kv/k", key=n + 1)[1].status == 429)

    counts = [accepted(f"10.0.0.{each}") for each in range(1, 13)]
    assert counts[2:7] == [2] * 5, "small callers are locked out"
    assert counts[-1] == 0, "the reserve has no end"
    batch = json.dumps({"ops": [{"op": "put", "key": "k", "value": "v"}]}).encode()
    for request in (("PUT", "/v1/kv/k"), ("POST", "/v1/batch", batch)):
        assert b"; 10.0.0.1 holds 1" in ask(script, "10.0.0.3", *request, key="more")[1].body
    assert "10.0.0.1 holds 75% of sessions.bytes_max on n2" in warnings(script)
    script.run(90)
    assert not warnings(script)


def test_leaked_watches_leave_room_for_those_of_others():
    script = started()

    def opened(address):
        tries = (ask(script, address, "GET", "/v1/watch?key=k") for _ in count())
        return [request for request, _ in takewhile(lambda each: each[1].status == 200, tries)]

    held = [opened(f"10.0.0.{each}") for each in range(1, 11)]
    assert list(map(len, held)) == [128, *[2] * 8, 0], "small callers are locked out"
    assert b"10.0.0.1 holds 128" in ask(script, "10.0.0.2", "GET", "/v1/watch")[1].body
    assert "10.0.0.1 holds 100% of limits.watchers_max on n2" in warnings(script)
    held[1].pop().on_gone()
    assert (len(opened("10.0.0.1")), len(opened("10.0.0.2"))) == (0, 1)
    for request in held[0]:
        request.on_gone()
    assert not warnings(script)
