"""Batches: splitting them into parts, results per operation, and retries of parts."""

import asyncio
from collections.abc import Callable
from typing import Any

import msgpack
import pytest

from kvstore.client import AsyncClient, Client
from kvstore.client.batch import BATCH_BYTES_MAX, BATCH_OPS_MAX, Batch, ShardBatch, divide, send_batch
from kvstore.client.item import Item
from kvstore.client.results import DeleteResult, IncrResult, PutResult
from kvstore.client.transport.exchange import Event, Fault
from kvstore.client.transport.routes import Routes
from kvstore.errors import Conflict, InvalidArgument, NoLeader, OutcomeUnknown, TooLarge
from tests.support.client_script import ENDPOINTS, Script, known_core, routes_document
from tests.support.live_cluster import Answer, LiveCluster, Seen, problem

PUT = {"status": 201, "revision": 3, "version": 1, "created": True}
NO_LEADER = {"status": 503, "code": "no-leader", "detail": "d"}
UNKNOWN = {"status": 504, "code": "outcome-unknown", "detail": "d"}


def known_routes() -> Routes:
    routes = Routes(ENDPOINTS)
    routes.learn(routes_document(), 0.0)
    return routes


def script_of(batch: Batch, timeout_s: float = 5.0) -> Script:
    core = known_core()
    chains = divide(batch.operations, Routes(ENDPOINTS))
    assert len(chains) == 1
    return Script(core, chains[0][0].call(), timeout_s)


def answer(script: Script, *results: dict[str, Any]) -> None:
    script.reply(200, {"results": list(results)})


def test_operations_are_grouped_by_shard_and_keep_their_order() -> None:
    batch, routes = Batch(), known_routes()
    for number in range(50):
        batch.put(f"key{number % 10}", str(number))
    chains = divide(batch.operations, routes)
    assert sum(len(part.members) for chain in chains for part in chain) == 50
    for chain in chains:
        members = [member for part in chain for member in part.members]
        assert len({routes.shard_of(member.key) for member in members}) == 1
        values = [int(member.fields["value"]) for member in members]
        assert values == sorted(values)


def test_without_routes_everything_goes_to_one_node() -> None:
    batch = Batch()
    for number in range(20):
        batch.get(f"key{number}")
    assert [len(chain) for chain in divide(batch.operations, Routes(ENDPOINTS))] == [1]


def test_large_batches_are_sent_in_pieces_that_follow_each_other() -> None:
    batch = Batch()
    for number in range(2 * BATCH_OPS_MAX + 1):
        batch.put("{tag}" + str(number), "v")
    [chain] = divide(batch.operations, known_routes())
    assert [len(part.members) for part in chain] == [BATCH_OPS_MAX, BATCH_OPS_MAX, 1]


def test_pieces_are_bounded_in_bytes_but_one_large_operation_goes_alone() -> None:
    batch = Batch()
    for size in (BATCH_BYTES_MAX // 2, BATCH_BYTES_MAX // 2, 2 * BATCH_BYTES_MAX, 1):
        batch.put("{tag}k", b"x" * size)
    [chain] = divide(batch.operations, known_routes())
    assert [len(part.members) for part in chain] == [1, 1, 1, 1]


def test_the_request_says_what_was_asked() -> None:
    batch = Batch()
    batch.put("a", "1", if_revision=4, prev=True, content_type="text/plain", ttl=1.5)
    batch.put("b", b"\xff", if_absent=True)
    batch.get("a", revision=2)
    batch.delete("a", if_revision=5)
    batch.incr("n", -2, min=0, max=9)
    ops = msgpack.unpackb(script_of(batch).send.request.body)["ops"]
    assert ops == [
        {"op": "put", "key": b"a", "value": b"1", "ttl": "1500ms", "if_revision": 4, "prev": True,
         "content_type": "text/plain"},
        {"op": "put", "key": b"b", "value": b"\xff", "if_absent": True},
        {"op": "get", "key": b"a", "revision": 2},
        {"op": "delete", "key": b"a", "if_revision": 5},
        {"op": "incr", "key": b"n", "by": -2, "min": 0, "max": 9},
    ]  # fmt: skip


def test_every_operation_gets_its_own_result() -> None:
    batch = Batch()
    batch.put("a", "1")
    batch.get("a")
    batch.get("b")
    batch.delete("a")
    batch.incr("n")
    batch.put("c", "1", if_revision=9)
    script = script_of(batch)
    answer(
        script,
        PUT,
        {"status": 200, "value": "1", "revision": 3, "create_revision": 3, "version": 1, "ttl_ms": 1500},
        {"status": 404},
        {"status": 200, "deleted": 1, "revision": 4},
        {"status": 200, "value": 1, "revision": 5},
        {"status": 412, "code": "precondition-failed", "detail": "d", "current_revision": 2},
    )
    put, item, absent, gone, counted, refused = script.result
    assert put == PutResult(3, 1, True)
    assert (item, item.ttl_s) == (Item(b"a", b"1", 3, 3, 1), 1.5)
    assert item.content_type == "application/octet-stream"
    assert absent is None
    assert gone == DeleteResult(1, 4)
    assert counted == IncrResult(1, 5)
    assert isinstance(refused, Conflict)
    assert refused.fields["current_revision"] == 2


def test_reads_alone_carry_no_identity() -> None:
    batch = Batch()
    batch.get("a")
    assert "KV-Session" not in script_of(batch).header


def test_what_failed_is_tried_again_under_the_same_identity_and_what_succeeded_stays() -> None:
    batch = Batch()
    batch.put("a", "1")
    batch.put("b", "1")
    script = script_of(batch)
    first = script.header["KV-Sequence"]
    answer(script, PUT, NO_LEADER)
    script.wake()
    assert script.header["KV-Sequence"] == first
    answer(script, NO_LEADER, PUT | {"revision": 9})
    assert [result.revision for result in script.result] == [3, 9]


def test_a_read_behind_an_open_write_of_its_key_is_read_again() -> None:
    batch = Batch()
    batch.put("a", "new")
    batch.get("a")
    batch.get("other")
    script = script_of(batch)
    old = {"status": 200, "value": "old", "revision": 1, "create_revision": 1, "version": 1, "ttl_ms": None}
    new = {"status": 200, "value": "new", "revision": 3, "create_revision": 1, "version": 2, "ttl_ms": None}
    answer(script, NO_LEADER, old, old)
    script.wake()
    answer(script, PUT, new, new)
    assert [result.value for result in script.result[1:]] == [b"new", b"old"]


def test_at_the_deadline_each_operation_keeps_what_is_known_of_it() -> None:
    batch = Batch()
    batch.put("a", "1")
    batch.put("b", "1")
    batch.get("c")
    script = script_of(batch, timeout_s=0.4)
    while not script.is_over:
        if script.is_sleeping:
            script.wake()
        else:
            answer(script, PUT, NO_LEADER, NO_LEADER)
    settled, refused, unread = script.result
    assert settled.revision == 3
    assert isinstance(refused, NoLeader)
    assert isinstance(unread, NoLeader)


def test_an_open_write_is_unknown_once_any_attempt_may_have_applied_it() -> None:
    batch = Batch()
    batch.put("a", "1")
    batch.get("c")
    script = script_of(batch, timeout_s=1.0)
    answer(script, UNKNOWN, NO_LEADER)
    while not script.is_over:
        if script.is_sleeping:
            script.wake()
        elif script.send.request.target == "/v1/routes":
            script.fail(Fault.NOT_SENT)
        else:
            answer(script, NO_LEADER, NO_LEADER)
    write, read = script.result
    assert isinstance(write, OutcomeUnknown)
    assert isinstance(read, NoLeader)


def test_a_batch_too_old_to_deduplicate_starts_anew() -> None:
    batch = Batch()
    batch.put("a", "1")
    script = script_of(batch)
    answer(script, UNKNOWN | {"reason": "session-unknown"})
    assert script.header["KV-Sequence"] == "2"
    answer(script, PUT)
    assert script.result == [PutResult(3, 1, True)]


def test_a_batch_of_which_a_part_was_applied_never_starts_anew() -> None:
    batch = Batch()
    batch.put("a", "1")
    batch.put("b", "1")
    script = script_of(batch)
    answer(script, PUT, UNKNOWN | {"reason": "session-unknown"})
    script.wake()
    assert script.header["KV-Sequence"] == "1"


@pytest.mark.parametrize("results", [None, [], [1], [{}], [{"status": 201}], [{"status": "201"}]])
def test_results_that_do_not_fit_the_operations_count_as_lost(results: object) -> None:
    batch = Batch()
    batch.put("a", "1")
    script = script_of(batch)
    script.reply(200, {"results": results})
    assert not script.is_over


def test_settling_raises_the_gravest_error() -> None:
    batch = Batch()
    pending = [batch.put(name, "1") for name in "abc"]
    pending[0].fail(NoLeader())
    pending[1].fail(OutcomeUnknown())
    pending[2].resolve(PutResult(1, 1, True))
    with pytest.raises(OutcomeUnknown) as caught:
        batch.settle()
    assert caught.value.fields["failed_count"] == 2
    assert pending[2].result().revision == 1


def test_a_result_asked_for_too_early_says_so() -> None:
    with pytest.raises(RuntimeError, match="block"):
        Batch().get("a").result()


def test_an_empty_key_is_refused_when_it_is_added() -> None:
    with pytest.raises(InvalidArgument):
        Batch().put("", "1")


# Both clients, on real sockets.


def send_with(kind: str, cluster: LiveCluster, fill: Callable[[Batch], None], **options: Any) -> Batch:
    if kind == "blocking":
        with Client(*cluster.endpoints, timeout=10.0) as client, client.batch(**options) as batch:
            fill(batch)
        return batch

    async def run() -> Batch:
        async with AsyncClient(*cluster.endpoints, timeout=10.0) as client, client.batch(**options) as batch:
            fill(batch)
        return batch

    return asyncio.run(run())


BOTH = pytest.mark.parametrize("kind", ["blocking", "asyncio"])


@pytest.mark.slow
@BOTH
def test_a_batch_is_one_request_for_each_node(kind: str) -> None:
    def fill(batch: Batch) -> None:
        for number in range(60):
            batch.incr(f"k{number % 20}")

    with LiveCluster(2) as cluster:
        batch = send_with(kind, cluster, fill)
        assert sorted(seen.node for seen in cluster.requests("POST", "/v1/requests")) == ["n1", "n2"]
        values = [operation.pending.result().value for operation in batch.operations]
        assert values == [1] * 20 + [2] * 20 + [3] * 20


@pytest.mark.slow
@BOTH
def test_a_large_batch_is_sent_in_several_requests(kind: str) -> None:
    def fill(batch: Batch) -> None:
        for number in range(2 * BATCH_OPS_MAX):
            batch.put(f"k{number}", "v")

    with LiveCluster(1) as cluster:
        batch = send_with(kind, cluster, fill)
        assert {operation.pending.result().created for operation in batch.operations} == {True}
        # The parts of a shared request are recorded too, each by itself.
        # A part whose answer takes a second is sent again, and counts once.
        bodies = {seen.body for seen in cluster.requests("POST", "/v1/batch") if b"shards" not in seen.body}
        parts = [len(msgpack.unpackb(body)["ops"]) for body in bodies]
        shared = [msgpack.unpackb(seen.body)["requests"] for seen in cluster.requests("POST", "/v1/requests")]
        sent = [sum(len(msgpack.unpackb(each["body"])["ops"]) for each in together) for together in shared]
        assert sum(parts) == 2 * BATCH_OPS_MAX
        assert max(parts + sent) <= BATCH_OPS_MAX


@pytest.mark.slow
@BOTH
def test_parts_that_need_another_attempt_are_waited_for(kind: str) -> None:
    refusals = iter([problem(503, "no-leader")] * 3)

    def before(seen: Seen) -> Answer | None:
        return next(refusals, None) if seen.target == "/v1/batch" else None

    def fill(batch: Batch) -> None:
        for number in range(40):
            batch.incr(f"k{number}")

    with LiveCluster(2) as cluster:
        cluster.before = before
        batch = send_with(kind, cluster, fill)
        assert [operation.pending.result().value for operation in batch.operations] == [1] * 40


@BOTH
def test_operations_without_an_answer_say_so_at_the_deadline(kind: str) -> None:
    def fill(batch: Batch) -> None:
        for number in range(10):
            batch.incr(f"k{number}")

    with LiveCluster(1) as cluster:
        cluster.before = lambda seen: problem(503, "no-leader") if seen.target == "/v1/batch" else None
        batch = send_with(kind, cluster, fill, check=False, timeout=0.4)
        assert {type(operation.pending.error) for operation in batch.operations} == {NoLeader}


def test_gets_that_had_no_room_in_the_answer_are_asked_again_unless_a_later_write_would_show() -> None:
    batch, core = Batch(), known_core()
    for key in "abc":
        batch.get(key)
    batch.put("c", "later")
    found = {"status": 200, "value": "v", "revision": 1, "create_revision": 1, "version": 1, "ttl_ms": None}
    no_room = {"status": 413, "code": "too-large", "detail": "d", "limit": "answer_bytes_max"}
    script = Script(
        core, send_batch(core, ShardBatch(batch.operations, is_routed=False), 5.0, Event(0.0, 0.5))
    )
    answer(script, found | {"key": "a"}, no_room, no_room, PUT)
    script.wake()
    assert msgpack.unpackb(script.send.request.body)["ops"] == [{"op": "get", "key": b"b"}]
    answer(script, found | {"key": "b"})
    assert [type(each) for each in script.result] == [Item, Item, TooLarge, PutResult]
