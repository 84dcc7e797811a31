"""The lines in which transactions wait for keys."""

from random import Random

import pytest

from kvstore.base.runtime.promises import spawn
from kvstore.node.txn import lines as module
from kvstore.node.txn.lines import LAPSE_S, Lines
from tests.support.api_node import StubRuntime


class Desk:
    def __init__(self):
        self.runtime = StubRuntime()
        self.lines = Lines(self.runtime)

    def wait(self, name, keys="a", wait_s=100.0):
        return spawn(self.lines.wait(name, [key.encode() for key in keys], wait_s))

    def leave(self, name):
        self.lines.leave(name)
        self.runtime.turn()


def has_turn(waiting):
    return waiting.is_done and waiting.result().has_turn


@pytest.fixture
def desk():
    return Desk()


def test_turns_come_in_the_order_of_arrival(desk):
    waiting = [desk.wait(number) for number in range(4)]
    for number in range(4):
        assert [*map(has_turn, waiting)] == [each <= number for each in range(4)]
        desk.leave(number)
    assert [each.result().behind for each in waiting] == [None, b"a", b"a", b"a"]


def test_one_that_needs_two_keys_is_not_overtaken_at_the_free_one(desk):
    desk.wait("first", "a")
    both, later, other = desk.wait("both", "ab"), desk.wait("later", "b"), desk.wait("other", "c")
    assert [*map(has_turn, (both, later, other))] == [False, False, True]
    desk.leave("first")
    assert (has_turn(both), has_turn(later)) == (True, False)


def test_requests_do_not_extend_a_turn(desk):
    desk.wait("holder")
    behind = desk.wait("behind")
    desk.runtime.run(0.9 * LAPSE_S)
    assert has_turn(desk.wait("holder"))
    assert not behind.is_done
    desk.runtime.run(0.2 * LAPSE_S)
    assert has_turn(behind)


def test_a_waiter_keeps_its_place_between_its_requests(desk):
    desk.wait("holder")
    first, later = desk.wait("polling", wait_s=0.1), desk.wait("later")
    desk.runtime.run(0.2)
    assert not first.result().has_turn
    desk.leave("holder")
    assert not later.is_done
    assert has_turn(desk.wait("polling"))


def test_silent_waiters_lapse_together(desk):
    for number in range(50):
        desk.wait(number, wait_s=0.5)
    living = desk.wait("living")
    desk.runtime.run(0.5 + LAPSE_S + 0.01)
    assert has_turn(living)


def test_other_keys_mean_a_new_place(desk):
    desk.wait("holder", "a")
    behind = desk.wait("behind", "a")
    again = desk.wait("holder", "ab")
    desk.runtime.turn()
    assert (has_turn(behind), again.is_done) == (True, False)


def test_beyond_the_bound_a_transaction_gets_no_place(desk, monkeypatch):
    monkeypatch.setattr(module, "PLACES_MAX", 2)
    desk.wait(1), desk.wait(2)
    assert desk.wait(3).result() == (False, None)


def test_a_long_line_of_quick_transactions_needs_no_deep_stack(desk):
    async def quick(name):
        await desk.lines.wait(name, [b"a"], 100.0)
        desk.lines.leave(name)

    desk.wait("holder")
    runs = [spawn(quick(number)) for number in range(3000)]
    desk.leave("holder")
    assert all(each.is_done and each.error is None for each in runs)


@pytest.mark.parametrize("seed", range(5))
def test_turns_at_a_key_never_overlap_and_nothing_stays_behind(desk, seed):
    rng = Random(seed)
    for _ in range(400):
        name = rng.randrange(12)
        if rng.random() < 0.6:
            desk.wait(name, rng.sample("abcde", rng.randint(1, 3)), rng.choice((0.0, 0.2, 0.5)))
        else:
            desk.leave(name)
        desk.runtime.run(rng.random() / 10)
        held = [key for place in desk.lines._places.values() if place.has_turn for key in place.keys]
        assert len(held) == len({*held})
    desk.runtime.run(0.5 + LAPSE_S + 0.01)
    assert desk.lines._places == desk.lines._lines == {}
