"""A move slows down while clients are active, and only then."""

import pytest

from tests.sim.stages.move_story import MoveStory
from tests.sim.stages.rebuild_story import cut_logs

pytestmark = pytest.mark.slow

DISK_S = 0.003
"""Just below the time that a chunk has at the configured rate."""


def copy_time_s(method=None):
    """How long the chunks of a moving replica take while 100 calls a second arrive, or none."""
    story = MoveStory()
    for number in range(40):
        story.put(f"large-{number}", "x" * 200_000)
    cut_logs(story)
    for process in story.cluster.processes.values():
        process.runtime.disk.low = process.runtime.disk.high = DISK_S
    leader, snapshots = story.leader().name, story.process(story.target).node.replicas.snapshots

    def call():
        if method is not None and not snapshots.installed:
            story.ask(leader, method, "/v1/kv/key-1", b"v" if method == "PUT" else b"")
            story.world.after(0.01, call)

    # The first sample of the call rate covers all time since the start: let the puts above fade from it.
    story.run(10.0)
    call()
    story.run(4.0)
    story.set_placement(story.goal)
    story.until(lambda: snapshots.receiver.bytes_received > 0)
    begun = story.world.now
    story.until(lambda: snapshots.installed)
    took_s = story.world.now - begun
    story.check_complete()
    return took_s


@pytest.fixture(scope="module")
def idle_s():
    return copy_time_s()


@pytest.mark.parametrize("method", ["GET", "PUT"])
def test_a_move_is_slower_beside_callers_and_still_ends(idle_s, method):
    assert copy_time_s(method) > 2 * idle_s
