"""Frequent keepalives share commands; rare ones and those of a lone caller do not wait."""

from unittest.mock import Mock

from kvstore.ports.etcd.service.renewals import FULL_COUNT, Renewals


def _added(count: int) -> tuple[Mock, Renewals[int], list[list[int]]]:
    runtime, sent = Mock(now=lambda: 0.0), list[list[int]]()
    renewals = Renewals(runtime, sent.append)
    for number in range(count):
        renewals.add(number)
    return runtime, renewals, sent


def test_the_first_goes_at_once_and_the_others_when_enough_wait_or_time_is_up() -> None:
    runtime, _, sent = _added(FULL_COUNT + 3)
    assert [len(each) for each in sent] == [1, FULL_COUNT]
    for timer in runtime.call_later.call_args_list:
        timer.args[1]()
    assert sent[2:] == [[FULL_COUNT + 1, FULL_COUNT + 2]]


def test_a_wait_that_gathered_nothing_is_not_repeated() -> None:
    runtime, renewals, sent = _added(2)
    runtime.call_later.call_args.args[1]()
    renewals.add(2)
    assert sent == [[0], [1], [2]]


def test_a_stream_that_does_not_wait_for_each_answer_is_delayed_again() -> None:
    runtime, renewals, sent = _added(2)
    for number in (2, 3):
        runtime.call_later.call_args.args[1]()
        renewals.add(number, count=FULL_COUNT - 1)
        assert len(sent) == number
    renewals.add(4)
    assert sent == [[0], [1], [2], [3, 4]]
