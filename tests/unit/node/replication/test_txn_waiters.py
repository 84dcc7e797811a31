"""Calls that wait for transactions: when they resume, and their answer at the deadline."""

from typing import Any

import pytest

from kvstore.errors import KvError, Overloaded, TxnConflict
from kvstore.node.replication import txn_waiters as held
from kvstore.node.replication.calls import Call, ReadCall, Stage, WriteCall
from kvstore.node.replication.txn_waiters import TxnWaiters
from kvstore.store import MemoryEngines, commands
from kvstore.store.kv.queries import Get
from kvstore.store.txn import ops as txn_commands
from kvstore.store.txn.intents import Intents, Pending, Prepared
from kvstore.types import ShardId
from tests.support.sim_files import SimFiles

SHARD = ShardId(0)
HOLDS_A = Prepared(9, 0, [(0, 9)], [], [], [True, None, None], [], [b"a"], None)
NO_LOCKS = Intents(MemoryEngines(SimFiles()).open("t"))


class Caller:
    """Records the answer to one call."""

    def __init__(self) -> None:
        self.answers: list[Any] = []

    def __call__(self, answer: Any, error: BaseException | None) -> None:
        self.answers.append(answer if error is None else error)

    @property
    def error(self) -> KvError:
        (error,) = self.answers
        assert isinstance(error, KvError)
        return error


@pytest.fixture
def intents() -> Intents:
    """`t` is prepared, and holds the key `a` exclusively."""
    made = Intents(MemoryEngines(SimFiles()).open("t"))
    made._lock(b"t", HOLDS_A)
    made.pending[b"t"] = Pending(0, [[0, 9]], [True, None, None], False)
    return made


def let_go(intents: Intents) -> None:
    intents.unlock(b"t", HOLDS_A)
    del intents.pending[b"t"]
    intents.settle()


def put(key: bytes, caller: Caller, deadline: float = 10.0, *, is_forwarded: bool = False) -> Call:
    command = commands.encode(None, [commands.put(key, b"")])
    return WriteCall(SHARD, deadline, caller, command=command, is_forwarded=is_forwarded)


def get(key: bytes, caller: Caller) -> Call:
    return ReadCall(SHARD, 10.0, caller, query=Get(key), consistency="linearizable")


def test_nothing_is_due_while_no_lock_went(intents: Intents) -> None:
    waiting = TxnWaiters()
    assert not waiting.is_due(intents)
    waiting.hold_write(put(b"a", Caller()))
    assert waiting.is_due(intents)
    assert waiting.take_free(intents) == ([], [])
    assert not waiting.is_due(intents)
    let_go(intents)
    assert waiting.is_due(intents)


def test_writes_go_on_when_their_keys_are_free(intents: Intents) -> None:
    waiting, first, second = TxnWaiters(), put(b"a", Caller()), put(b"b", Caller())
    first.stage = Stage.PROPOSED
    waiting.hold_write(first)
    waiting.hold_write(second)
    assert first.stage is Stage.WAITING, "nothing of it has happened"
    assert waiting.take_free(intents) == ([second], [])
    let_go(intents)
    assert waiting.take_free(intents) == ([first], [])
    assert len(waiting) == 0


def test_reads_wait_for_the_writers_that_they_met_and_for_no_later_one(intents: Intents) -> None:
    waiting, read = TxnWaiters(), get(b"a", Caller())
    waiting.hold_read(read, frozenset((b"t",)))
    assert waiting.take_free(intents) == ([], [])
    let_go(intents)
    intents._lock(b"u", HOLDS_A)
    intents.pending[b"u"] = Pending(0, [[0, 9]], [True, None, None], False)
    assert waiting.take_free(intents) == ([], [read])


def test_deadline_is_a_conflict_that_may_be_tried_again(intents: Intents) -> None:
    waiting, caller = TxnWaiters(), Caller()
    waiting.hold_write(put(b"a", caller, deadline=2.0))
    waiting.hold_read(get(b"a", Caller()), frozenset((b"t",)))
    waiting.expire(1.9, intents)
    assert caller.answers == []
    waiting.expire(2.0, intents)
    assert isinstance(caller.error, TxnConflict)
    assert caller.error.retryable
    assert caller.error.fields["key"] == b"a"
    assert len(waiting) == 1


def test_forwarded_call_gives_up_early_enough_for_its_answer_to_arrive(intents: Intents) -> None:
    waiting, caller = TxnWaiters(), Caller()
    waiting.hold_write(put(b"a", caller, deadline=2.0, is_forwarded=True))
    waiting.expire(2.0 - held.EARLY_S, intents)
    assert isinstance(caller.error, TxnConflict)


def test_a_call_that_was_answered_elsewhere_is_forgotten(intents: Intents) -> None:
    waiting, call = TxnWaiters(), put(b"a", Caller())
    waiting.hold_write(call)
    call.finish(None)
    waiting.expire(0.0, intents)
    assert len(waiting) == 0
    waiting.hold_write(call)
    assert len(waiting) == 0


def test_too_many_are_overloaded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(held, "CALLS_MAX", 2)
    waiting, caller = TxnWaiters(), [Caller(), Caller(), Caller()]
    for each in caller:
        waiting.hold_write(put(b"a", each))
    assert [len(each.answers) for each in caller] == [0, 0, 1]
    assert isinstance(caller[2].error, Overloaded)
    monkeypatch.setattr(held, "CALLS_MAX", 100)
    monkeypatch.setattr(held, "BYTES_MAX", 40)
    large = Caller()
    waiting.hold_write(put(b"a" * 40, large))
    assert isinstance(large.error, Overloaded)


def test_other_leader_gets_the_writes_and_reads_stay() -> None:
    waiting, write, read = TxnWaiters(), put(b"a", Caller()), get(b"a", Caller())
    waiting.hold_write(write)
    waiting.hold_read(read, frozenset((b"t",)))
    assert list(waiting) == [write, read]
    assert waiting.take_writes() == [write]
    assert list(waiting) == [read]
    assert waiting.take_reads() == [read]


# --- claims: waiters come first


def prepare(key: bytes, caller: Caller, *, waits: bool, is_read: bool = False) -> Call:
    ops = [[txn_commands.GET, key]] if is_read else [commands.put(key, b"")]
    op = txn_commands.Prepare(b"u", 9, [[0, 9]], [], ops, [], None, waits)
    return WriteCall(SHARD, 10.0, caller, command=commands.encode(None, [op]), identified=True)


def test_prepare_yields_to_a_call_that_waits_for_its_key(intents: Intents) -> None:
    waiting, caller = TxnWaiters(), Caller()
    assert not waiting.must_yield(prepare(b"a", Caller(), waits=False), NO_LOCKS), "nobody waits yet"
    waiting.hold_write(put(b"a", Caller()))
    assert not waiting.must_yield(prepare(b"b", Caller(), waits=False), NO_LOCKS)
    assert waiting.must_yield(prepare(b"a", caller, waits=False), NO_LOCKS)
    assert isinstance(caller.error, TxnConflict)
    assert not waiting.must_yield(put(b"a", Caller()), NO_LOCKS), "a single write holds nothing"


def test_prepare_that_may_wait_queues_behind_earlier_calls(intents: Intents) -> None:
    waiting, first, second = TxnWaiters(), put(b"a", Caller()), prepare(b"a", Caller(), waits=True)
    waiting.hold_write(first)
    assert waiting.must_yield(second, NO_LOCKS)
    let_go(intents)
    assert waiting.take_free(intents) == ([first], []), "the second would take the key away"
    assert waiting.take_free(intents) == ([second], [])


def test_readers_of_a_key_do_not_stand_back_for_readers(intents: Intents) -> None:
    waiting, first = TxnWaiters(), prepare(b"a", Caller(), waits=True, is_read=True)
    waiting.hold_write(first)
    assert not waiting.must_yield(prepare(b"a", Caller(), waits=False, is_read=True), NO_LOCKS)
    assert waiting.must_yield(prepare(b"a", Caller(), waits=False), NO_LOCKS)


def test_claims_go_with_the_writes_that_made_them(intents: Intents) -> None:
    waiting = TxnWaiters()
    waiting.hold_write(put(b"a", Caller()))
    waiting.hold_write(put(b"b", Caller()))
    assert len(waiting.take_free(intents)[0]) == 1, "of b"
    assert waiting.must_yield(prepare(b"a", Caller(), waits=False), NO_LOCKS)
    assert not waiting.must_yield(prepare(b"b", Caller(), waits=False), NO_LOCKS)


def test_only_a_prepare_behind_others_leaves_after_half_its_time(intents: Intents) -> None:
    waiting, late = TxnWaiters(), Caller()
    first, plain = prepare(b"a", Caller(), waits=True), put(b"a", Caller())
    for call in (first, prepare(b"a", late, waits=True), plain):
        waiting.hold_write(call)
    waiting.expire(0.0, intents)
    waiting.expire(0.49 * first.deadline, intents)
    assert len(waiting) == 3
    waiting.expire(0.5 * first.deadline, intents)
    assert list(waiting) == [first, plain]
    assert late.error.code == "conflict"
