"""Watches, scans and documents across splits: schedules on whole clusters.

`tests/sim/planted/bugs/split_watches.py` has the bugs that these schedules show.
"""

import json

import pytest

from kvstore.types import NodeId
from tests.sim.stages.script import N1, N2, N3, Script
from tests.sim.stages.watch_stream import Stream

N4 = NodeId("n4")
JSON = {"Content-Type": "application/json"}


def started(nodes=3):
    script = Script(nodes=nodes)
    script.start()
    script.run(1.0)
    return script


def keys_of(events):
    return sorted(event["key"] for event in events)


@pytest.mark.slow
def test_a_watch_resumes_inside_a_revision_that_spans_both_halves():
    script = started()
    keys = sorted(script.fill(N1, 8))
    stream = Stream(script, N1)
    script.ask(N1, "DELETE", "/v1/kv?prefix=k&confirm=*")
    script.run(0.2)
    deletes = stream.events
    assert len({event["revision"] for event in deletes}) == 1
    script.split(2)
    assert {script.cluster.shard_of(key) for key in keys} == {1, 2}
    for seen in range(1, len(keys) + 1):
        rest = Stream(script, N2, f"?from={deletes[seen - 1]['pos']}")
        script.run(0.3)
        assert keys_of(deletes[:seen] + rest.events) == keys, "a change was missed or repeated"
    script.check()


def test_a_watch_resumes_at_a_node_that_has_not_heard_of_the_seal():
    script = started()
    script.lead(N1)
    low, high = script.cluster.key_in(1, "a"), script.cluster.key_in(2, "a")
    stream = Stream(script, N1)
    script.set_cluster(shards=2)
    script.wait_for_seal()
    deaf = next(name for name in (N3, N2) if not script.process(name).node.router.shard_map.sealed)
    script.part(deaf)
    assert script.put(N1, low, "seen").status == 201
    script.run_until(lambda: stream.values == ["seen"], 5.0, "the change is watched")
    assert script.put(N1, high, "new").status == 201
    assert not script.process(deaf).node.router.shard_map.sealed
    resumed = Stream(script, deaf, f"?from={stream.events[0]['pos']}", waits=False)
    script.run(0.05)
    script.mend()
    script.run_until(lambda: resumed.status != 0, 7.0, "the watch is answered")
    assert resumed.status == 200, resumed.pieces
    script.run_until(lambda: bool(resumed.events), 5.0, "the watch catches up")
    assert resumed.values == ["new"]
    script.check()


@pytest.mark.slow
@pytest.mark.parametrize("shards", [2, pytest.param(8, marks=pytest.mark.slow)])
def test_open_watches_a_cursor_and_the_policies_last_through_splits_on_every_node(shards):
    """One of the four nodes has no replica at first."""
    script = started(nodes=4)
    names, keys = (N1, N2, N3, N4), sorted(script.fill(N1, 8))
    for name in names:
        assert allowed(script, name)
    page = json.loads(script.ask(N1, "GET", "/v1/kv?prefix=k&limit=3").body)
    queries = {"?prefix=k": keys, "?key=k0": keys[:1], "?key=k1&key=k2&key=k3": keys[1:4]}
    streams = [
        (Stream(script, name, query, room), watched)
        for name in names
        for query, watched in queries.items()
        for room in (3, 1_000_000)
    ]
    script.set_cluster(shards=shards)
    written = []
    while len(written) < 16 or script.cluster.shard_map.count < shards:
        key, value = keys[len(written) % len(keys)], str(len(written))
        assert script.put(names[len(written) % 3], key, value).status == 200
        written.append((key, value))
        streams[len(written) % len(streams)][0].drain(2)
        script.run(0.05)
    script.wait_for_splits(shards)
    written += script.fill(N1, 8, value="last").items()
    for stream, _ in streams:
        stream.drain()
    policy = json.dumps({"by": "user", "rate": "1/h"}).encode()
    assert script.ask(N1, "PUT", "/v1/limits/policies/p", policy, JSON).status == 200
    script.run(1.0)
    for stream, watched in streams:
        assert not stream.is_ended
        received = [(event["key"], event["value"]) for event in stream.events]
        assert by_key(received) == by_key([each for each in written if each[0] in watched])
    rest = json.loads(script.ask(N4, "GET", f"/v1/kv?cursor={page['next']}").body)
    assert [item["value"] for item in page["items"] + rest["items"]] == [f"v{each}" for each in range(8)]
    assert [allowed(script, name) for name in names] == [True, False, False, False]
    script.check()


def by_key(changes):
    """Keeps the order of each key's changes."""
    return sorted(changes, key=lambda change: change[0])


def allowed(script, name):
    answer = script.ask(name, "POST", "/v1/limits/check", b'{"user": "ann"}', JSON)
    assert answer.status == 200, answer
    return json.loads(answer.body)["allowed"]
