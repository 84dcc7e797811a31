"""A call is answered once. The error at its deadline depends on how far the call got."""

from typing import Any

import pytest

from kvstore.errors import DiskFull, NoLeader, OutcomeUnknown, ReadTimeout
from kvstore.node.replication.calls import Answer, Call, ReadCall, Stage, WriteCall, live
from kvstore.store.kv.queries import Revision
from kvstore.store.results import OK, CommandResult
from kvstore.types import ShardId


class Caller:
    def __init__(self) -> None:
        self.heard: list[tuple[Any, BaseException | None]] = []

    def __call__(self, answer: Any, error: BaseException | None) -> None:
        self.heard.append((answer, error))


def make_call(caller: Caller, deadline: float = 5.0, consistency: str | None = None) -> Call:
    if consistency is None:
        return WriteCall(ShardId(3), deadline, caller, command=b"command")
    return ReadCall(ShardId(3), deadline, caller, query=Revision(), consistency=consistency)


def test_only_the_first_answer_counts() -> None:
    caller = Caller()
    call = make_call(caller)
    call.finish("first")
    call.finish("second")
    call.fail(OutcomeUnknown())
    call.expire()
    assert caller.heard == [("first", None)]


def test_an_answer_given_from_within_the_callback_is_not_a_second_one() -> None:
    heard: list[str] = []

    def done(answer: str, error: BaseException | None) -> None:
        heard.append(answer)
        call.finish("again")

    call = WriteCall(ShardId(0), 1.0, done, command=b"")
    call.finish("once")
    assert heard == ["once"]


@pytest.mark.parametrize(
    ("consistency", "stage", "error"),
    [
        (None, Stage.WAITING, NoLeader),
        (None, Stage.PROPOSED, OutcomeUnknown),
        ("linearizable", Stage.WAITING, ReadTimeout),
        ("lease", Stage.PROPOSED, ReadTimeout),
    ],
)
def test_only_a_proposed_write_is_unknown_after_its_deadline(
    consistency: str | None, stage: Stage, error: type[BaseException]
) -> None:
    caller = Caller()
    call = make_call(caller, consistency=consistency)
    call.stage = stage
    call.expire()
    [(answer, given)] = caller.heard
    assert answer is None
    assert type(given) is error
    assert "shard 3" in str(given)


def test_live_expires_what_is_late_drops_what_is_answered_and_keeps_the_order() -> None:
    callers = [Caller() for _ in range(4)]
    calls = [make_call(caller, deadline) for caller, deadline in zip(callers, (9, 2, 3, 1), strict=True)]
    calls[3].finish("before")
    assert live(calls, 2.0) == [calls[0], calls[2]]
    assert [len(caller.heard) for caller in callers] == [0, 1, 0, 1]
    assert isinstance(callers[1].heard[0][1], NoLeader)


def test_a_doubtful_write_is_never_called_undone() -> None:
    """An earlier attempt may still take effect, whatever the outcome of the last attempt."""
    refused, expired, broken = Caller(), Caller(), Caller()
    for caller in (refused, expired, broken):
        call = make_call(caller)
        call.is_doubtful = True
        if caller is refused:
            call.fail(DiskFull("no space"))
        elif caller is expired:
            call.expire()
        else:
            call.fail(OutcomeUnknown("lost"))
    for caller in (refused, expired, broken):
        [(_answer, error)] = caller.heard
        assert isinstance(error, OutcomeUnknown)
    assert "no space" in str(refused.heard[0][1])


def test_a_doubtful_write_that_succeeds_has_succeeded() -> None:
    caller = Caller()
    call = make_call(caller)
    call.is_doubtful = True
    answer = Answer(call.shard, CommandResult(True, [[OK]]), 0)
    call.finish(answer)
    assert caller.heard == [(Answer(call.shard, answer.result, 0, was_resent=True), None)]
