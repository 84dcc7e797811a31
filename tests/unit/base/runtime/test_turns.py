"""Long-running work yields to the event loop."""

from kvstore.base.runtime.promises import spawn
from kvstore.base.runtime.turns import SLICE_S, Slices, Turns
from tests.support.api_node import StubRuntime


def test_others_get_the_loop_after_each_slice_however_many_wait():
    runtime, events = StubRuntime(), []
    turns = Turns(runtime)

    async def work(name):
        slices = Slices(turns)
        for _ in range(2):
            runtime.time_s += 2 * SLICE_S
            await slices.pause()
            events.append(name)

    def heartbeat(left):
        events.append("-")
        if left:
            runtime.call_soon(heartbeat, left - 1)

    for name in "abc":
        spawn(work(name))
    runtime.call_soon(heartbeat, 5)
    runtime.turn()
    assert "".join(events) == "a-b-c-a-b-c-"
