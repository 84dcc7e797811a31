"""The budget of memory for requests, on a clock that the test moves."""

import math
from random import Random

import pytest

from kvstore.base import budget as module
from kvstore.base.budget import ARRIVAL_S, SILENCE_S, STANDSTILL_S, SWEEP_S, Budget, State
from kvstore.base.config import Limits
from kvstore.node.settings_of import requests_bytes_max
from tests.support.api_node import StubRuntime, config_of


class Scene:
    def __init__(self, bytes_max=400):
        self.runtime = StubRuntime()
        self.budget = Budget(self.runtime, bytes_max)
        self.turns = []

    def reserve(self, size, received=0, group="a", wait_s=math.inf):
        request = self.budget.reserve(group, size, received, lambda: self.turns.append(request), wait_s)
        return request

    def run(self, seconds=SWEEP_S):
        self.runtime.run(seconds + 1e-9)


def test_a_group_that_hangs_leaves_room_for_others():
    scene = Scene()
    states = [scene.reserve(10, 10).state for _ in range(40)]
    assert states == [State.GRANTED] * 10 + [State.WAITING] * 20 + [State.REFUSED] * 10
    assert scene.budget.used_bytes == 300
    assert scene.budget.take("forwarded", 30)
    assert scene.reserve(50, group="b").state is State.GRANTED


def test_the_group_that_has_least_goes_first_and_smaller_requests_do_not_pass_it():
    scene = Scene()
    running, _ = scene.budget.charge("c", 100), scene.budget.charge("a", 1)
    largest, small = scene.reserve(399, group="b"), scene.reserve(1)
    scene.run()
    assert not scene.turns
    running.release()
    scene.run()
    assert (scene.turns, small.state) == ([largest], State.WAITING)


@pytest.mark.parametrize(("is_silent", "kept_s"), [(True, SILENCE_S), (False, ARRIVAL_S)])
def test_a_slow_sender_loses_its_reservation_and_can_still_finish(is_silent, kept_s):
    scene = Scene()
    slow, other, steps = scene.reserve(150), scene.reserve(200), 0
    while other.is_paused and steps < 100:
        scene.run()
        steps += 1
        if not is_silent:
            slow.receive(steps)
    assert kept_s <= steps * SWEEP_S <= kept_s + 2 * SWEEP_S
    other.release()
    slow.receive(150)
    slow.resize(150)
    assert (slow.state, scene.budget.used_bytes, scene.budget.stalled_count) == (State.GRANTED, 150, 1)


def test_senders_that_stall_before_their_last_byte_cannot_fill_the_budget():
    scene = Scene()
    stalled = [scene.reserve(90) for _ in range(8)]
    for request in stalled:
        while request.is_paused:
            scene.run()
        request.receive(89)
    assert [each.is_refused for each in stalled] == [True] * 5 + [False] * 3
    assert stalled[0] in scene.turns


def test_a_stall_of_the_node_costs_no_sender_its_reservation():
    scene = Scene()
    first, _ = scene.reserve(250), scene.reserve(200)
    scene.runtime.time_s += 10
    timer = scene.runtime._timers.pop()[2]
    timer.callback(*timer.args)
    assert first.state is State.GRANTED


def test_after_a_request_has_waited_in_vain_the_newest_goes_first():
    scene = Scene()
    running, late, _, newest = (scene.reserve(60, 60, wait_s=each) for each in (9, 0.1, 9, 9))
    scene.run(0.15)
    running.release()
    scene.run()
    assert (scene.turns, late.is_refused) == ([late, newest], True)


def test_requests_that_cannot_wait_do_not_starve_those_that_do():
    scene = Scene()
    scene.budget.take("a", 200)
    waiting = scene.reserve(10)
    scene.run(STANDSTILL_S + SWEEP_S)
    assert (scene.turns, waiting.state) == ([waiting], State.GRANTED)


def test_a_burst_resumes_over_several_turns(monkeypatch):
    monkeypatch.setattr(module, "BYTES_PER_TURN", 20)
    scene = Scene()
    running, *_ = (scene.reserve(size) for size in (100, *[10] * 6))
    running.release()
    for count in (2, 4, 6):
        scene.runtime._turns.pop()()
        assert len(scene.turns) == count


def test_long_requests_that_have_room_start_over_several_turns_too():
    scene = Scene(1 << 30)
    requests = [scene.reserve(module.BYTES_PER_TURN) for _ in range(3)]
    for count in (2, 1, 0):
        assert sum(each.is_paused for each in requests) == count
        scene.runtime._turns.pop()()
    assert not scene.reserve(module.BYTES_PER_TURN).is_paused


def test_long_reads_of_shared_sockets_take_turns_and_reserve_nothing():
    scene = Scene()
    pauses = [scene.budget.pace(module.BYTES_PER_TURN, lambda: scene.turns.append(0)) for _ in range(3)]
    scene.run()
    assert (pauses, len(scene.turns), scene.budget.used_bytes) == ([False, True, True], 2, 0)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(12))
def test_under_any_load_the_bound_holds_no_request_starves_and_nothing_leaks(seed):
    dice, scene, largest = Random(seed), Scene(1000), 150
    budget, groups, callers = scene.budget, range(dice.randint(1, 6)), dice.randint(10, 40)
    live, told = {}, set()
    for _ in range(1000):
        now = scene.runtime.now()
        while len(live) < callers and dice.random() < 0.8:
            size, group = dice.choice((5, 30, largest)), dice.choice(groups)
            # Only requests that have a deadline may be passed by newer ones of their group.
            wait_s = dice.uniform(0.1, 3) if group % 2 else math.inf
            if dice.random() > 0.1:
                request = scene.reserve(size, dice.randint(0, min(size, 30)), group, wait_s)
            elif not (request := budget.take(group, size)):
                continue
            live[request] = dice.choice((0, 2, 40, 40, largest, largest)), request.is_paused
        for request, (speed, was_paused) in list(live.items()):
            assert request.is_refused or (request in told) == (was_paused and not request.is_paused)
            if request.is_paused and not request.is_refused:
                assert now <= min(request.deadline + SWEEP_S, request.since_s + 30)
                is_over = speed == 0 and dice.random() < 0.02
            elif request.received_bytes + speed < request.size:
                if speed:
                    request.receive(request.received_bytes + speed)
                is_over = request.is_refused or dice.random() < 0.01
            else:
                request.receive(request.size)
                request.resize(request.size)
                is_over = request.is_refused or dice.random() < 0.3
            if is_over:
                request.release()
                request.release()
                del live[request]
        scene.run()
        while scene.turns:
            assert scene.turns[-1] in live
            told.add(scene.turns.pop())
        assert budget.used_bytes == sum(each.counted_bytes for each in live) <= budget.bytes_max + largest
    for request in live:
        request.release()
    scene.run()
    assert (budget.used_bytes, budget.waiting_count, budget._granted_bytes) == (0, 0, 0)
    assert not any(
        (budget._groups, budget._due, budget._slow, budget._slow_bytes, scene.turns, scene.runtime._timers)
    )
    assert told


@pytest.mark.parametrize(
    ("limits", "mib"),
    [
        ({}, 384),
        ({"shard_queue_bytes_max": 968 << 20}, 6000),
        ({"answers_bytes_max": 1000 << 20}, 1500),
        ({"answers_bytes_max": 1000 << 20, "requests_bytes_max": 64 << 20}, 64),
    ],
)
def test_unless_it_is_set_the_budget_leaves_room_for_what_other_settings_allow(limits, mib):
    assert requests_bytes_max(config_of(limits=Limits(**limits))) == mib << 20
