"""No lock is held by a departed client, and no client waits for a free lock: schedules on whole clusters.

Each schedule passes on the real code, and must fail without its guard: here, or with a planted bug that
names it.
"""

import json
from collections.abc import Callable
from typing import Any

import pytest
from msgspec.structs import replace

from kvstore.node.replication.calls import ReadAnswer, ReadCall
from kvstore.node.replication.replica import Replica
from kvstore.raft.messages import AppendRequest
from kvstore.service.coordination.locks import Taking
from kvstore.store import commands
from kvstore.store.locks import ops as lock_commands
from kvstore.store.locks import queue as lock_queue
from kvstore.store.locks.queue import Queue
from kvstore.store.ops import OPS
from kvstore.store.write_batch import WriteBatch
from kvstore.types import NodeId
from kvstore.wire import peer
from tests.sim.planted.guards import Remove
from tests.sim.stages.script import N1, N2, N3, Pending, Script, unremembered
from tests.support.packed_queries import holder_of

NAME = b"_locks/jobs"
PATH = "/v1/locks/jobs"
JSON = {"Content-Type": "application/json"}


def started() -> Script:
    script = Script()
    script.start()
    script.lead(N1)
    return script


def ask_for(script: Script, at: NodeId, *, ttl_s: float = 60, wait_s: float = 0, **headers: str) -> Pending:
    body = json.dumps({"ttl": ttl_s, "wait": wait_s}).encode()
    return script.send(
        at, "POST", PATH, body, JSON | {key.replace("_", "-"): v for key, v in headers.items()}
    )


def answer(script: Script, pending: Pending, limit_s: float = 7.0) -> Any:
    script.run_until(lambda: pending.is_done, limit_s, "an answer")
    assert pending.response is not None, "the node is down"
    return json.loads(pending.response.body)


def take(script: Script, at: NodeId, *, limit_s: float = 7.0, **options: Any) -> dict[str, Any]:
    """Acquire the lock, and assert success."""
    pending = ask_for(script, at, **options)
    content = answer(script, pending, limit_s)
    assert pending.status == 200, f"not granted: {content}"
    assert isinstance(content, dict)
    return content


def release(script: Script, at: NodeId, token: str) -> None:
    response = script.ask(at, "DELETE", f"{PATH}/{token}")
    assert response.status == 200, response


def holder(script: Script, at: NodeId = N1) -> Any:
    return holder_of(script.replica(at).machine, NAME)


def waiters(script: Script, at: NodeId = N1) -> int:
    found = holder(script, at)
    return 0 if found is None else int(found[3])


# --- 44: a waiter leaves, and a late copy of its request arrives


def _op_of(message: peer.PeerMessage) -> list[Any]:
    return commands.decode(message.command)[1][0] if isinstance(message, peer.ForwardWrite) else [0]


def a_late_copy_of_a_waiter_s_request_arrives() -> None:
    """The copy comes from the network, or from a node that got no answer and may safely repeat ENTER."""
    script = started()
    held = take(script, N1)
    copies: list[peer.PeerMessage] = []

    def copy(source: NodeId, target: NodeId, message: peer.PeerMessage) -> peer.PeerMessage:
        if _op_of(message)[0] == lock_commands.WAIT:
            copies.append(message)
        return message

    script.network.sift = copy
    waits = ask_for(script, N2, wait_s=1)
    answer(script, waits)
    assert waits.status == 409
    assert copies, "the request was not passed on"
    script.mend()
    release(script, N1, held["token"])
    for _ in range(8):
        for message in copies:
            script.network.inject(N2, N1, unremembered(message))
        script.run(2.0)
        assert holder(script) is None, "a request that nobody waits for took the lock"
    take(script, N3)
    script.check()


def _keep_no_tombstones(patch: pytest.MonkeyPatch) -> None:
    """Keep no tombstones: a claim without a queue entry is forgotten at once."""
    write_claim = Queue.write_claim

    def write(queue: Queue, claim: bytes, old: Any, new: Any) -> None:
        write_claim(queue, claim, old, new if new is not None and new.order else None)

    patch.setattr(Queue, "write_claim", write)


def _forget_not_after(patch: pytest.MonkeyPatch) -> None:
    """Keep tombstones for the normal time, but accept an ENTER after its `not_after` as new."""
    enter = OPS[lock_commands.WAIT]

    def late_is_fine(batch: WriteBatch, op: lock_commands.Enter) -> Any:
        return enter.apply(batch, replace(op, not_after_ms=max(op.not_after_ms, batch.clock_ms)))

    patch.setitem(OPS, lock_commands.WAIT, enter._replace(apply=late_is_fine))


# --- 44: the caller hangs up


def a_caller_hangs_up_while_it_waits() -> None:
    script = started()
    held = take(script, N1)
    waits = ask_for(script, N2, wait_s=30)
    script.run(0.5)
    assert waiters(script) == 1
    script.cluster.hang_up(N2, waits.request)
    script.run(0.5)
    assert waiters(script) == 0, "an entry of nobody waits"
    release(script, N1, held["token"])
    take(script, N3)
    script.check()


def _do_not_withdraw(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Taking, "_withdraw", lambda taking: None)


# --- 44: the node of a waiter dies


def the_node_of_a_waiter_dies() -> None:
    """The dead waiter is next in the queue. The lock that it never picks up passes to the next waiter."""
    script = started()
    held = take(script, N1)
    ask_for(script, N3, ttl_s=3600, wait_s=300)
    script.run(0.5)
    behind = ask_for(script, N2, wait_s=30)
    script.run(0.5)
    script.kill(N3)
    release(script, N1, held["token"])
    content = answer(script, behind, 25.0)
    assert behind.status == 200, f"it waits behind somebody dead: {content}"
    script.check()


def _leave_grants_lying(patch: pytest.MonkeyPatch) -> None:
    """A granted lock lasts for its full TTL even if the waiter never picks it up."""
    patch.setattr(lock_queue, "PICKUP_MS", 1 << 40)


def a_waiter_that_died_is_passed_over_later() -> None:
    """The dead waiter's wait ends before the holder releases, so it is never granted the lock."""
    script = started()
    held = take(script, N1)
    ask_for(script, N3, ttl_s=3600, wait_s=1)
    script.run(0.3)
    behind = ask_for(script, N2, wait_s=30)
    script.run(0.3)
    script.kill(N3)
    script.run(7.0)
    assert waiters(script) == 1, "the dead one still waits"
    release(script, N1, held["token"])
    content = answer(script, behind, 1.0)
    assert behind.status == 200, content
    script.check()


def _let_waiters_stay(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(lock_queue, "LATE_MS", 1 << 40)


# --- 44: a retry arrives while the first attempt is being withdrawn


def a_request_comes_again_elsewhere_and_the_first_try_is_given_up() -> None:
    script = started()
    held = take(script, N1)
    session = {"KV_Session": "s", "KV_Sequence": "1"}
    first = ask_for(script, N2, wait_s=30, **session)
    script.run(0.3)
    again = ask_for(script, N3, wait_s=30, **session)
    script.run(0.3)
    script.cluster.hang_up(N2, first.request)
    script.run(0.3)
    release(script, N1, held["token"])
    script.run(0.5)
    granted = answer(script, again)
    assert again.status == 200, f"the place of the living try was given up: {granted}"
    assert holder(script)[1] == granted["fence"]
    script.check()


def _let_any_attempt_give_up(patch: pytest.MonkeyPatch) -> None:
    leave = OPS[lock_commands.LEAVE]

    def whose_ever(batch: WriteBatch, op: lock_commands.Leave) -> Any:
        return leave.apply(batch, replace(op, not_after_ms=None))

    patch.setitem(OPS, lock_commands.LEAVE, leave._replace(apply=whose_ever))


SCHEDULES: dict[str, tuple[Callable[[], None], tuple[Remove, ...]]] = {
    "a late copy of a waiter's request": (
        a_late_copy_of_a_waiter_s_request_arrives,
        (_keep_no_tombstones, _forget_not_after),
    ),
    "a caller hangs up": (a_caller_hangs_up_while_it_waits, (_do_not_withdraw,)),
    "the node of the next one dies": (the_node_of_a_waiter_dies, (_leave_grants_lying,)),
    "a waiter died long ago": (a_waiter_that_died_is_passed_over_later, (_let_waiters_stay,)),
    "a request comes again": (
        a_request_comes_again_elsewhere_and_the_first_try_is_given_up,
        (_let_any_attempt_give_up,),
    ),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", SCHEDULES)
def test_pitfall_44_no_departed_client_holds_a_lock(name: str) -> None:
    SCHEDULES[name][0]()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "remove"), [(name, remove) for name, (_, guards) in SCHEDULES.items() for remove in guards]
)
@pytest.mark.always
def test_pitfall_44_shows_without_each_guard(
    name: str, remove: Remove, monkeypatch: pytest.MonkeyPatch
) -> None:
    remove(monkeypatch)
    with pytest.raises(AssertionError):
        SCHEDULES[name][0]()


# --- 44: fences only grow, through failovers


def holders_follow_each_other_through_failovers() -> None:
    script = started()
    fences = []
    for turn in range(6):
        leader = script.leader()
        assert leader is not None
        other = next(name for name in (N1, N2, N3) if name != leader)
        held = take(script, other, ttl_s=2, wait_s=15, limit_s=21.0)
        fences.append(held["fence"])
        if turn % 2:
            script.kill(leader)
            script.run_until(lambda leader=leader: script.leader() not in (None, leader), 15.0, "a leader")  # type: ignore[misc]
            script.restart(leader)
        else:
            release(script, other, held["token"])
    assert fences == sorted(set(fences)), f"fences do not grow: {fences}"
    script.check()


def _fence_by_a_count_of_the_queue(patch: pytest.MonkeyPatch) -> None:
    """Use the order in the queue as the fence. It restarts whenever the queue has been empty."""
    result_of = Queue.result_of

    def by_order(queue: Queue, order: int, entry: Any) -> Any:
        result = result_of(queue, order, entry)
        return replace(result, fence=order) if result.holds else result

    patch.setattr(Queue, "result_of", by_order)


def test_pitfall_44_fences_only_grow_through_failovers() -> None:
    """Covers failovers only, not restores from a backup."""
    holders_follow_each_other_through_failovers()


@pytest.mark.slow
def test_pitfall_44_shows_when_fences_begin_anew(monkeypatch: pytest.MonkeyPatch) -> None:
    _fence_by_a_count_of_the_queue(monkeypatch)
    with pytest.raises(AssertionError, match="do not grow"):
        holders_follow_each_other_through_failovers()


# --- 40: a replica's own clock frees a lock


def an_overdue_lock_is_held_until_an_entry_ends_it() -> None:
    script = started()
    held = take(script, N1, ttl_s=1)
    # Drop the expiry entry. The leader knows that the lock is due, but must still report it as held.
    script.sift(lambda source, target, message: not (type(message) is AppendRequest and message.entries))
    script.run(1.5)
    found = script.ask(N1, "GET", PATH)
    assert found.status == 200, "a read must show the lock as held while an acquire would wait"
    script.kill(N1)
    script.mend()
    script.run_until(lambda: script.leader() not in (None, N1), 15.0, "another leader")
    other = script.leader()
    assert other is not None
    taken = take(script, other, wait_s=4)
    assert taken["fence"] > held["fence"]
    kept = script.ask(other, "PUT", f"{PATH}/{held['token']}/keepalive")
    assert kept.status == 404, "a keepalive of a lost lock must fail"
    script.check()


def _hide_overdue_holders(patch: pytest.MonkeyPatch) -> None:
    """Report a lock as free as soon as it is due by the replica's own clock."""
    serve = Replica.serve

    def hide(replica: Replica, call: ReadCall, staleness_s: float | None = None) -> None:
        done = call.done

        def filtered(found: Any, error: BaseException | None) -> None:
            assert done is not None
            held = found.value if call.query.NAME == "lock_queue" else None
            if held and held.holders[0].due_ms <= replica.known_clock_ms:
                found = ReadAnswer(found.shard, None, found.clock_ms, found.staleness_s)
            done(found, error)

        call.done = filtered
        serve(replica, call, staleness_s)

    patch.setattr(Replica, "serve", hide)


def test_pitfall_40_a_lock_is_held_until_an_entry_ends_it() -> None:
    an_overdue_lock_is_held_until_an_entry_ends_it()


@pytest.mark.slow
def test_pitfall_40_shows_when_a_clock_hides_the_holder(monkeypatch: pytest.MonkeyPatch) -> None:
    _hide_overdue_holders(monkeypatch)
    with pytest.raises(AssertionError, match="a read must show the lock as held"):
        an_overdue_lock_is_held_until_an_entry_ends_it()


# --- waiting


def test_a_waiter_at_any_node_gets_the_lock_within_moments() -> None:
    script = started()
    held = take(script, N1)
    waits = []
    for at in (N3, N2, N1):
        waits.append(ask_for(script, at, wait_s=20))
        script.run(0.5)
    token = held["token"]
    fence = held["fence"]
    for pending in waits:
        release(script, N2, token)
        content = answer(script, pending, 0.3)
        assert pending.status == 200, content
        assert content["fence"] > fence
        token, fence = content["token"], content["fence"]
    script.check()


def test_waiting_outlives_the_leader() -> None:
    script = started()
    held = take(script, N2)
    waits = ask_for(script, N2, wait_s=30)
    script.run(0.5)
    script.kill(N1)
    script.run_until(lambda: script.leader() not in (None, N1), 15.0, "another leader")
    release(script, N2, held["token"])
    content = answer(script, waits, 2.0)
    assert waits.status == 200, content
    script.check()


def test_an_elected_leader_is_seen_by_a_watch_of_its_key() -> None:
    script = started()
    election = "/v1/elections/boss"
    body = json.dumps({"value": "a", "ttl": 10}).encode()
    first = script.ask(N2, "POST", election, body, JSON)
    assert first.status == 200
    observer = script.send(
        N3,
        "GET",
        "/v1/kv/_elections%2Fboss?wait=10s",
        b"",
        {"If-None-Match": f'"{json.loads(first.body)["fence"]}"'},
    )
    second = script.send(
        N1, "POST", election, json.dumps({"value": "b", "ttl": 10, "wait": 20}).encode(), JSON
    )
    script.run(0.5)
    assert not observer.is_done
    script.ask(N3, "DELETE", f"{election}/{json.loads(first.body)['token']}")
    script.run_until(lambda: observer.is_done and second.is_done, 1.0, "both hear of it")
    assert observer.response is not None
    assert (observer.status, observer.response.body) == (200, b"b")
    assert second.status == 200
