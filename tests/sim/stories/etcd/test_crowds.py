"""Watches are served one by one, while writes, requests and a split fall between the slices."""

from random import Random

import pytest

from kvstore.node.watch import outlets
from kvstore.ports.etcd.api.methods import METHODS
from kvstore.ports.etcd.dispatch import EtcdPort
from kvstore.store.etcd import apply
from tests.sim.stages.script import N1, N2, Script
from tests.sim.stages.watch_stream import Stream
from tests.sim.world.slices import single_steps
from tests.support.etcd_calls import LocalCall
from tests.support.shares import few

KEYS = [b"a", b"b", b"c", b"d", b"e"]


@pytest.mark.parametrize("seed", few(range(12), 2))
def test_etcd_watches_get_whole_revisions_in_order_and_no_notice_overtakes_them(seed, monkeypatch):
    monkeypatch.setattr(apply, "PART_CHANGES", 2)
    monkeypatch.setattr("kvstore.node.watch.feed.SLICE_CHANGES", 2)
    if seed % 2:
        monkeypatch.setattr(outlets, "KEPT_BYTES_MAX", 0)
    watch_etcd_keys(seed)


def test_progress_requests_between_slices():
    watch_etcd_keys(100)


def watch_etcd_keys(seed):
    rng, script = Random(seed), Script(nodes=4)
    script.start()
    script.run(1.5)
    ports = [EtcdPort(script.process(name).etcd.service) for name in script.cluster.processes]
    streams = {LocalCall(port, "Watch"): [] for port in ports * 3}
    written, asked = [], dict.fromkeys(streams, 0)

    def write(method, **fields):
        call = LocalCall(ports[0], method, METHODS[method].request(**fields))
        script.run_until(lambda: call.is_ended, 6.0, "the write is answered")
        written.extend((call.result().header.revision, key) for key in KEYS)

    with single_steps(lambda: rng.uniform(0, 0.02)):
        for number in range(12):
            write("Txn", success=[{"request_put": {"key": key}} for key in KEYS])
            if number % 2:
                write("DeleteRange", key=b"a", range_end=b"f")
            if number == 4 and seed % 3 == 2:
                script.set_cluster(shards=2)
            for stream, wanted in streams.items():
                if not wanted or rng.random() < 0.15:
                    wanted.append((start := rng.choice(written)[0], end := rng.choice((b"c", b"f"))))
                    create = {"key": b"a", "range_end": end, "prev_kv": rng.random() < 0.5}
                    stream.write(create_request=create | {"start_revision": start})
                if rng.random() < 0.5:
                    stream.write(progress_request={})
                    asked[stream] += 1
                stream.drain()
                stream.is_backed_up = rng.random() < 0.2
            script.run(rng.uniform(0, 0.3))
        for stream in streams:
            stream.drain()
        script.run(4.0)
    for stream, wanted in streams.items():
        assert sum(each.watch_id == -1 for each in stream.messages) == asked[stream], "no progress"
        check_order(
            stream, [[(at, key) for at, key in written if at >= start and key < end] for start, end in wanted]
        )
    script.check()


def check_order(stream, expected):
    seen = {}
    for message in stream.messages:
        revision, checked = message.header.revision, list(seen)
        if message.created:
            seen[message.watch_id] = []
            continue
        if message.events:
            seen[message.watch_id] += [(each.kv.mod_revision, each.kv.key) for each in message.events]
            revision, checked = message.events[-1].kv.mod_revision, [message.watch_id]
        for watch in checked:
            assert seen[watch] == [each for each in expected[watch] if each[0] <= revision], "events differ"
    assert list(seen.values()) == expected, "events differ"


def test_an_http_watch_of_several_shards_resumes_exactly_at_each_of_its_positions():
    script = Script(shards=4)
    script.start()
    script.run(1.5)
    queries = ["?prefix=", "?prefix=k1", "?key=k1&key=k2&key=k3&key=k4", "?key=k2&key=k3"] * 2
    streams = [Stream(script, N1, query) for query in queries]
    with single_steps(lambda: 0.02):
        for number in range(16):
            script.ask(N2, "PUT", f"/v1/kv/k{number % 8}")
        script.process(N1).node.keys.watches.stop()
    for query, stream, count in zip(queries, streams, [16, 2, 8, 4] * 2, strict=True):
        for at, line in enumerate(lines := stream.lines):
            resumed = Stream(script, N2, f"{query}&from={line['pos']}")
            script.run(0.02)
            seen = [
                (each["key"], each["revision"]) for each in lines[: at + 1] + resumed.lines if "key" in each
            ]
            assert len(seen) == len(set(seen)) == count, "events differ"
            assert sorted(seen, key=lambda each: each[0]) == sorted(seen), "events differ"
