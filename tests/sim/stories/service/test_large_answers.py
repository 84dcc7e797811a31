"""Small requests for large values: every node answers them alike, within the stated bounds."""

from collections import Counter
from itertools import count
from typing import Any

import msgspec
import pytest

from kvstore.extensions.caches import pools
from kvstore.node.replication.host import READS_S
from kvstore.ports.http import ranges
from kvstore.service import answer_budget
from kvstore.store import answer_size
from kvstore.store.kv.queries import Get
from kvstore.types import NodeId
from kvstore.wire import peer
from tests.sim.stages.script import N1, N2, N3, Script

VALUE = "x" * 100_000
KEYS = [f"k{number}" for number in range(20)]
SESSION = {"KV-Session": "d" * 32, "KV-Sequence": "1"}


@pytest.fixture(autouse=True)
def _small_frames(monkeypatch: pytest.MonkeyPatch) -> None:
    """A sixteenth of the real sizes."""
    monkeypatch.setattr(peer, "FRAME_BYTES_MAX", 1 << 20)
    monkeypatch.setattr(answer_size, "SHARD_ANSWER_BYTES_MAX", 1 << 19)
    monkeypatch.setattr(pools, "SHARD_ANSWER_BYTES_MAX", 1 << 19)


def filled(**limits: int) -> Script:
    """A filled shard with a single replica, so that two nodes must forward to the third."""

    def edit(config: Any) -> Any:
        return msgspec.structs.replace(config, limits=msgspec.structs.replace(config.limits, **limits))

    script = Script(replication=1, edit=edit)
    script.start()
    script.run(1.0)
    for key in KEYS:
        assert script.put(N1, key, key + VALUE).status == 201
    return script


def results(
    script: Script, node: NodeId, ops: list[Any], path: str = "/v1/batch", **headers: str
) -> list[Any]:
    response = script.ask(node, "POST", path, msgspec.json.encode({"ops": ops}), headers)
    assert response.status == 200, response
    assert script.process(node).api.service.backend.answers.held_bytes == 0
    return msgspec.json.decode(response.body)["results"]


def gets(keys: list[str], **more: Any) -> list[Any]:
    return [{"op": "get", "key": key, **more} for key in keys]


def elsewhere(script: Script) -> NodeId:
    return next(node for node in (N1, N2, N3) if node != script.leader())


@pytest.mark.slow
@pytest.mark.parametrize("more", [{}, {"revision": len(KEYS)}], ids=["present", "past"])
def test_gets_that_no_frame_holds_are_answered_at_every_node(more: dict[str, int]) -> None:
    script = filled()
    for node in (N1, N2, N3):
        found = results(script, node, gets(KEYS * 2, **more))
        assert [each.get("value") for each in found] == [key + VALUE for key in KEYS * 2]


@pytest.mark.slow
@pytest.mark.parametrize("more", [{}, {"revision": len(KEYS)}], ids=["present", "past"])
def test_gets_past_the_limit_are_refused_by_its_name_and_writes_still_happen(more: dict[str, int]) -> None:
    script = filled(answer_bytes_max=1 << 20)
    for node in (N1, N2, N3):
        *found, put = results(
            script, node, [*gets(["k1"] * 500, **more), {"op": "put", "key": node, "value": "1"}]
        )
        counts = Counter((each["status"], each.get("limit")) for each in found)
        assert set(counts) == {(200, None), (413, "answer_bytes_max")}
        assert 10 < counts[200, None] <= 15
        assert put["status"] == 201


@pytest.mark.slow
def test_large_answers_wait_while_the_node_holds_too_many_and_small_ones_do_not() -> None:
    script = filled(answers_bytes_max=1)
    assert {each["status"] for each in results(script, N1, gets(KEYS[:5]))} == {200}
    assert {each["status"] for each in results(script, N1, gets(KEYS))} == {200, 429}


@pytest.mark.slow
@pytest.mark.parametrize("path", ["/v1/batch", "/v1/caches/c", "/v1/txn"])
def test_a_node_that_holds_too_many_answers_takes_no_large_first_part_either(
    path: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(answer_budget, "SMALL_BYTES", 1 << 18)
    script = cached(filled())
    budget = script.process(N1).api.service.backend.answers
    budget.held_bytes = held = budget.limits.answers_bytes_max

    def statuses(ops: list[Any]) -> set[int]:
        body = msgspec.json.encode({"then" if path == "/v1/txn" else "ops": ops})
        response = script.ask(N1, "POST", path, body)
        if response.status != 200:
            return {response.status}
        return {each["status"] for each in msgspec.json.decode(response.body)["results"]}

    assert statuses(gets(KEYS[:2])) == {200}
    assert statuses(gets(KEYS[:4])) == {429}
    written = statuses([*gets(KEYS[:4]), {"op": "delete", "key": KEYS[-1]}])
    assert written == ({200} if path == "/v1/txn" else {200, 429}), "a write that was done is reported"
    assert budget.held_bytes == held


@pytest.mark.slow
@pytest.mark.parametrize("headers", [{}, SESSION], ids=["plain", "identified"])
def test_previous_values_that_no_frame_holds_come_whole_by_way_of_another_node(
    headers: dict[str, str],
) -> None:
    script = filled()
    ops = [{"op": "incr", "key": "n"}, *({"op": "delete", "key": key, "prev": True} for key in KEYS)]
    ops.append(ops[0])
    first, *deleted, last = results(script, elsewhere(script), ops, **headers)
    assert [each.get("prev", {}).get("value") for each in deleted] == [key + VALUE for key in KEYS]
    assert (first["value"], last["value"]) == (1, 2)
    if headers:
        again = results(script, N1, ops, **headers)
        assert [each["deleted"] for each in again[1:-1]] == [1] * len(KEYS)
        assert script.value(N1, "n") == "2"


@pytest.mark.slow
@pytest.mark.parametrize("op", [{"op": "delete"}, {"op": "put", "value": "small"}], ids=["delete", "put"])
def test_a_batch_that_replaces_many_large_values_is_applied_in_parts_and_once(op: dict[str, str]) -> None:
    script = filled()
    keys = [f"large{number}" for number in range(40)]
    for key in keys:
        script.put(N1, key, VALUE)
    machine = script.replica(script.leader()).machine
    applied, revision = machine.applied, machine.revision
    for _ in range(2):
        done = results(script, elsewhere(script), [op | {"key": key} for key in keys], **SESSION)
        assert [each["revision"] for each in done] == list(range(revision + 1, revision + 41))
        assert machine.applied - applied >= 8, "one entry has replaced more than the bound"
    assert machine.revision == revision + 40


@pytest.mark.slow
def test_a_transaction_with_too_many_previous_values_is_refused_at_every_node() -> None:
    script = filled()
    body = msgspec.json.encode({"then": [{"op": "delete", "key": key, "prev": True} for key in KEYS]})
    assert [script.ask(node, "POST", "/v1/txn", body).status for node in (N1, N2, N3)] == [413] * 3
    assert script.value(N1, KEYS[0]) == KEYS[0] + VALUE


def cached(script: Script) -> Script:
    assert script.ask(N1, "PUT", "/v1/caches/c", b'{"capacity": "64MiB"}').status == 200
    for key in KEYS:
        assert script.ask(N1, "PUT", f"/v1/caches/c/{key}", (key + VALUE).encode()).status == 200
    return script


@pytest.mark.slow
def test_cache_entries_that_no_frame_holds_are_answered_at_every_node() -> None:
    script = cached(filled())
    for node in (N1, N2, N3):
        found = results(script, node, gets([*KEYS, "absent"]), "/v1/caches/c")
        assert [each.get("value") for each in found] == [*(key + VALUE for key in KEYS), None]


@pytest.mark.slow
def test_a_cache_get_that_had_no_room_never_sees_a_later_put_of_its_batch() -> None:
    script = cached(filled())
    ops = [*gets(KEYS), {"op": "put", "key": KEYS[-1], "value": "later"}]
    assert [each["status"] for each in results(script, N1, ops, "/v1/caches/c")] == [*[200] * 19, 413, 200]


@pytest.mark.slow
def test_cache_gets_past_the_limit_are_refused() -> None:
    found = results(cached(filled(answer_bytes_max=1 << 20)), N1, gets(["k1"] * 500), "/v1/caches/c")
    assert Counter(each["status"] for each in found) == {200: 15, 413: 485}


@pytest.mark.slow
def test_a_streamed_scan_counts_among_the_answers_and_a_large_one_waits_for_room(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(answer_budget, "SMALL_BYTES", 1 << 18)
    script = filled(scan_page_bytes=1 << 18)
    budget, counted = script.process(N1).api.service.backend.answers, []
    encode_line = ranges._encode_line

    def noted(line: Any) -> bytes:
        if isinstance(line, ranges._Line):
            counted.append(budget.held_bytes)
        return encode_line(line)

    def status(query: str) -> int:
        return script.ask(N1, "GET", f"/v1/kv?{query}", b"", {"Accept": "application/x-ndjson"}).status

    monkeypatch.setattr(ranges, "_encode_line", noted)
    assert status("prefix=k") == 200
    assert len(counted) == len(KEYS)
    assert min(counted) >= len(VALUE)
    assert budget.held_bytes == 0
    budget.held_bytes = budget.limits.answers_bytes_max
    assert (status("prefix=k"), status("prefix=k&keys_only=1")) == (429, 200)
    assert budget.held_bytes == budget.limits.answers_bytes_max


@pytest.mark.slow
def test_large_replies_to_another_node_are_not_piled_up_and_encoded_together(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    script = filled()
    router = script.process(elsewhere(script)).node.router
    encode, piles, found = peer.encode, [], []

    def measured(messages: list[Any]) -> bytes:
        piles.append(sum(len(each.payload) for each in messages if isinstance(each, peer.ForwardReply)))
        return encode(messages)

    monkeypatch.setattr(peer, "encode", measured)
    deadline = script.process(N1).node.host.runtime.now() + 60
    for key in KEYS:
        router.read_then(0, Get(key.encode()), "linearizable", deadline, lambda it, _: found.append(it))
    script.run_until(lambda: len(found) == len(KEYS), 5.0, "all reads are answered")
    assert all(found)
    assert len(VALUE) < max(piles) < 2 * len(VALUE)


def test_a_pass_serves_reads_for_a_bounded_time_and_every_shard_gets_its_turn(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    script = Script(nodes=1, shards=2)
    script.start()
    script.run(1.0)
    host, router = script.process(N1).node.host, script.process(N1).node.router
    passes, served = count(), []
    run_pass, now, present = host._run_pass, host.runtime.now, [0]

    def counted_pass() -> None:
        present[0] = next(passes)
        run_pass()

    monkeypatch.setattr(host, "_run_pass", counted_pass)
    monkeypatch.setattr(host.runtime, "now", lambda: now() + len(served) * READS_S * 0.6)
    for shard in (0, 0, 0, 0, 1, 1, 1, 1):
        router.read_then(
            shard,
            Get(b"k"),
            "linearizable",
            now() + 5,
            lambda found, _: served.append((present[0], found.shard)),
        )
    script.run_until(lambda: len(served) == 8, 1.0, "all reads are served")
    assert max(Counter(number for number, _ in served).values()) == 2
    assert [shard for _, shard in served] == [0, 0, 1, 1, 0, 0, 1, 1]
