"""The steps of many callers run in slices."""

from functools import partial

import pytest

from kvstore.base.runtime.turns import Backlog
from tests.support.fake_runtime import FakeRuntime


class Scene:
    """Three steps use up a slice."""

    def __init__(self):
        self.runtime, self.scheduled, self.done = FakeRuntime(), [], []
        self.runtime.call_soon = self.scheduled.append
        self.backlog = Backlog(self.runtime)

    def step(self, name):
        self.runtime.time += 0.4 * Backlog.slice_s
        self.done.append(name)

    def turns(self):
        while self.scheduled:
            assert len(self.scheduled) == 1
            self.done.append("|")
            self.scheduled.pop()()
        return "".join(self.done)


def test_a_few_steps_run_at_once_in_every_turn():
    scene = Scene()
    for count in range(1, 4):
        scene.backlog.for_each("ab", scene.step)
        assert scene.turns() == "ab|" * count


def test_a_crowd_gets_one_slice_in_each_turn_and_a_newcomer_does_not_wait_for_it():
    scene = Scene()
    for name in "abcdefghij":
        scene.backlog.run(partial(scene.step, name))
    scene.scheduled.pop()()
    scene.backlog.run(partial(scene.step, "N"))
    assert scene.turns() == "abcdefN|ghi|j"


def test_queues_take_turns():
    scene = Scene()
    scene.backlog.for_each("abcdefgh", scene.step, partial(scene.done.append, "."))
    scene.backlog.for_each("XY", scene.step)
    assert scene.turns() == "abc|dXe|Yfg|h."


def test_a_step_that_fails_does_not_strand_the_others():
    scene = Scene()
    scene.backlog.add(lambda: 1 / 0)
    scene.backlog.add(partial(scene.step, "a"))
    with pytest.raises(ZeroDivisionError):
        scene.turns()
    assert scene.turns() == "||a"
