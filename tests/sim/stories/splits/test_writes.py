"""Reads, writes, locks and caches that are under way when their shard is sealed.

Batches, range deletes and rate limit checks apply once across a split; no caller sees the seal.
"""

import json
from collections.abc import Callable
from typing import Any

import pytest

from kvstore.raft.messages import VoteRequest
from kvstore.store.kv.queries import Get
from kvstore.types import NodeId
from kvstore.wire import peer
from tests.sim.stages.script import N1, N2, N3, Pending, Script

KEYS = [f"k{number}" for number in range(8)]
INCRS = {"ops": [{"op": "incr", "key": key, "by": by} for by, key in enumerate(KEYS, 1)]}
SUMS = list(range(1, len(KEYS) + 1))


def started() -> Script:
    script = Script()
    script.start()
    script.lead(N1)
    return script


def post(script: Script, name: NodeId, target: str, content: Any, sequence: int | None = None) -> Pending:
    headers = {"Content-Type": "application/json", "KV-Timeout": "5s"}
    if sequence is not None:
        headers |= {"KV-Session": "ab" * 16, "KV-Sequence": str(sequence)}
    return script.send(name, "POST", target, json.dumps(content).encode(), headers)


def content_of(script: Script, pending: Pending) -> Any:
    script.run_until(lambda: pending.is_done, 7.0, "the answer")
    assert pending.response is not None
    return json.loads(pending.response.body)


def lose(script: Script, is_lost: Callable[[NodeId, NodeId, Any], bool]) -> None:
    script.network.sift = lambda source, target, message: (
        None if is_lost(source, target, message) else message
    )


def test_a_batch_whose_answer_is_lost_is_replayed_by_the_children() -> None:
    """First the node that forwarded the batch resends it, and later the client does."""
    script = started()
    script.set_cluster(shards=2)
    lose(script, lambda source, target, message: target == N2 and isinstance(message, peer.ForwardReply))
    first = post(script, N2, "/v1/batch", INCRS, sequence=1)
    script.wait_for_seal()
    assert not first.is_done
    script.mend()
    script.wait_for_splits(2)
    for pending in (first, post(script, N3, "/v1/batch", INCRS, sequence=1)):
        assert [each["value"] for each in content_of(script, pending)["results"]] == SUMS, (
            "another op's result"
        )
    assert list(script.values(N1, KEYS).values()) == list(map(str, SUMS))
    script.check()


@pytest.mark.slow
def test_writes_whose_answer_is_lost_stay_in_doubt_while_the_children_have_no_leader() -> None:
    script = started()
    script.set_cluster(shards=2)

    def is_lost(source: NodeId, target: NodeId, message: Any) -> bool:
        if isinstance(message, peer.RaftMessages) and message.shard in (1, 2):
            return any(isinstance(each, VoteRequest) for each in message.messages)
        return target == N2 and isinstance(message, peer.ForwardReply) and not script.cluster.shard_map.sealed

    lose(script, is_lost)
    puts = {"ops": [{"op": "put", "key": f"p{key}", "value": "v"} for key in KEYS]}
    batches = [
        post(script, N2, "/v1/batch", body, sequence) for sequence, body in enumerate((INCRS, puts), 1)
    ]
    single = post(script, N2, "/v1/kv/n?op=incr", {}, sequence=3)
    script.wait_for_seal()
    late = post(script, N1, "/v1/kv/late?op=incr", {}, sequence=4)
    answers = [each for batch in batches for each in content_of(script, batch)["results"]]
    codes = {each["code"] for each in (*answers, content_of(script, single))}
    assert codes == {"outcome-unknown"}, "an applied write is reported as not applied"
    assert content_of(script, late)["code"] == "no-leader"
    script.mend()
    script.wait_for_splits(2)
    assert script.values(N1, ["k7", "pk7", "n", "late"]) == {"k7": "8", "pk7": "v", "n": "1", "late": None}


@pytest.mark.slow
def test_a_leader_that_cannot_apply_the_seal_shows_no_cache_entry_that_a_child_has_replaced() -> None:
    script, entry = started(), "/v1/caches/pages/home"
    assert script.ask(N1, "PUT", "/v1/caches/pages", b'{"capacity":"64KiB"}').status == 200
    assert script.ask(N1, "PUT", entry, b"old").status == 200
    # The leader lags, as if it had much to apply before the seal.
    parent = script.replica(N1)
    apply_slice = parent.apply_slice
    parent.apply_slice = lambda: not parent.may_be_sealed and apply_slice()
    # The node hears of the seal in no other way either.
    script.process(N1).node.router.learn_sealed = lambda sealed: None
    script.set_cluster(shards=2)
    script.run_until(
        lambda: None not in (script.leader(1), script.leader(2)), 30.0, "the children have leaders"
    )
    assert script.ask(N2, "PUT", entry, b"new").status == 200
    assert script.replica(N1).led_term is not None
    for _ in range(2):
        # The first get renews the lease.
        assert script.ask(N1, "GET", entry, b"", {"KV-Timeout": "200ms"}).body != b"old", (
            "an old entry is shown"
        )


@pytest.mark.slow
def test_waiting_reads_and_lock_waiters_keep_their_place_through_two_splits() -> None:
    script = started()
    assert script.join(NodeId("n4")) < 300
    script.run(1.0)
    names = list(script.cluster.processes)
    lock, terms = "/v1/locks/jobs", {"ttl": "60s", "wait": "200s"}
    held = content_of(script, post(script, N1, lock, {"ttl": "200s"}))
    waiters, polls = [], []
    for name in names:
        waiters.append(
            script.send(name, "POST", lock, json.dumps(terms).encode(), {"Content-Type": "application/json"})
        )
        polls.append(script.send(name, "GET", "/v1/kv/news?wait=200s", b"", {"If-None-Match": '"0"'}))
        script.run(0.2)
    script.split(4)
    assert not any(each.is_done for each in (*waiters, *polls))
    script.put(N2, "news", "here")
    for waiter in waiters:
        assert script.ask(N3, "DELETE", f"{lock}/{held['token']}").status == 200
        before, held = held, content_of(script, waiter)
        assert held["fence"] > before["fence"]
    assert [each.response and each.response.body for each in polls] == [b"here"] * len(names)
    script.check()


@pytest.mark.slow
@pytest.mark.parametrize("consistency", ["linearizable", "lease", "stale"])
def test_the_parent_answers_no_read_once_it_is_sealed(consistency: str) -> None:
    script = started()
    script.put(N1, "k", "old")
    script.set_cluster(shards=2)
    script.wait_for_seal()
    assert script.put(N1, "k", "new").status == 200
    script.run(0.3)
    for name in (N1, N2, N3):
        answers: list[Any] = []
        node, done = script.process(name).node, lambda answer, error: answers.append(answer or error)  # noqa: B023
        node.router.read_then(0, Get(b"k"), consistency, node.host.runtime.now() + 5, done, key=b"k")
        script.run_until(lambda: bool(answers), 7.0, "the read")  # noqa: B023
        assert (answers[0].shard, answers[0].value.value) == (script.cluster.shard_of("k"), b"new")


@pytest.mark.slow
@pytest.mark.parametrize("is_retired", [False, True])
def test_a_node_that_has_not_heard_of_the_seal_learns_it_from_a_refusal(is_retired: bool) -> None:
    script, outsider = started(), NodeId("n4")
    assert script.join(outsider) < 300
    script.run(1.0)
    assert 0 not in script.process(outsider).node.host.replicas
    router = script.process(outsider).node.router
    router.learn_sealed, placement = lambda sealed: None, dict(router.desired_nodes)
    script.set_cluster(shards=2)
    script.wait_for_seal()
    while is_retired and any(0 in each.node.host.replicas for each in script.cluster.processes.values()):
        script.run(0.5)
    del router.learn_sealed
    router.desired_nodes = placement | dict(router.desired_nodes)
    lose(
        script,
        lambda source, target, message: target == outsider and not isinstance(message, peer.ForwardReply),
    )
    assert not router.shard_map.sealed
    pending = post(script, outsider, "/v1/batch", INCRS)
    assert [each["value"] for each in content_of(script, pending)["results"]] == SUMS
