"""Replicas are compared without an operator: when their hashes differ, and once in a scrub period."""

from collections.abc import Iterator
from contextlib import contextmanager
from itertools import pairwise
from unittest.mock import patch

import msgspec
import pytest
from msgspec.structs import replace

from kvstore.node.scrub import reading
from kvstore.node.scrub.repair import Repair
from kvstore.types import NodeId
from kvstore.wire.scrub_messages import ScrubRequest
from tests.sim.runs.bad_day.full_disks import leave_free
from tests.sim.stages.script import N1, N2, N3, Script
from tests.sim.world.bad_blocks import RIGHT, WRONG, mark_of, set_mark

ALL = N1, N2, N3
slow = pytest.mark.slow


class Story(Script):
    def __init__(self, nodes: int = 3, **storage: float) -> None:
        def edit(config):
            return replace(config, storage=replace(config.storage, **storage))

        super().__init__(nodes=nodes, replication=nodes, edit=edit)
        self.runs: dict[int, float] = {}
        """When each comparison of shard 0 began."""
        self.network.sift = self._note
        self.start()
        self.lead(N1)
        self.put(N1, "cold", RIGHT.decode())
        self.run(1.0)
        self.world.after_event = lambda: None  # The simulator would find the difference first.

    def _note(self, _source, _target, message):
        if type(message) is ScrubRequest and message.shard == 0:
            self.runs.setdefault(message.run, self.world.now)
        return message

    def falsify(self, node: NodeId, *, shows_in_hash: bool = False) -> None:
        set_mark(self.replica(node), "cold", WRONG)
        if shows_in_hash:  # The write keeps the wrong value as an old version.
            self.put(N1, "cold", RIGHT.decode())

    def rebuilt(self) -> list[NodeId]:
        return [node for node in sorted(self.cluster.processes) if self.replica(node).incarnation > 1]

    def agreed_s(self, node: NodeId) -> float | None:
        return self.process(node).node.integrity.scrubber.findings.of(self.replica(node)).agreed_s

    def uncompared_s(self, node: NodeId) -> float:
        return self.process(node).node.integrity.scrubber.findings.uncompared_s(self.replica(node))


@contextmanager
def readings(background_s: float = 0.0) -> Iterator[list[tuple[str, int]]]:
    """Lists the kind and pace of each reading. Those in the background take a while, and never overlap."""
    paced, seen, busy = reading.paced, [], set()

    async def slowly(runtime, steps, rest_times, is_wanted):
        seen.append((steps.__name__, rest_times))
        if rest_times == reading.BACKGROUND:
            assert runtime not in busy, "a node reads two tablets in the background"
            busy.add(runtime)
            await reading.sleep(runtime, background_s)
            busy.remove(runtime)
        return await paced(runtime, steps, rest_times, is_wanted)

    with patch.object(reading, "paced", slowly):
        yield seen


def test_a_leader_whose_hash_differs_is_rebuilt() -> None:
    story = Story()
    story.falsify(N1, shows_in_hash=True)
    story.run(15.0)
    assert story.rebuilt() == [N1], "the wrong replica stays"
    story.check()


@slow
def test_so_is_a_follower_even_without_scrubs() -> None:
    story = Story(scrub_s=0)
    story.falsify(N3, shows_in_hash=True)
    story.run(15.0)
    assert story.rebuilt() == [N3]


@slow
def test_without_a_majority_none_is_condemned_until_the_third_node_returns() -> None:
    story = Story()
    story.kill(N2)
    story.falsify(N1, shows_in_hash=True)
    story.run(15.0)
    assert [story.replica(node).is_disputed for node in (N1, N3)] == [True, True]
    story.restart(N2)
    story.run(20.0)
    assert story.rebuilt() == [N1]


@slow
def test_hashes_alone_condemn_nothing_and_start_ever_fewer_comparisons() -> None:
    story = Story()
    machine = story.replica(N3).machine
    machine.recent_hashes = lambda: [(machine.applied, machine.state_hash ^ 1)]
    story.run(90.0)
    pauses = [(later - earlier) // 10 for earlier, later in pairwise(story.runs.values())]
    assert pauses == [1, 2, 4], "the rate is not bounded"
    assert story.rebuilt() == []


def test_a_wrong_value_that_is_never_written_is_found_within_a_period() -> None:
    story = Story(scrub_s=10)
    story.run(10.0)
    story.falsify(N2)
    story.run(18.0)
    assert (story.rebuilt(), mark_of(story.replica(N2), "cold")) == ([N2], RIGHT), "the wrong replica stays"


@slow
@pytest.mark.parametrize("how", [{"scrub_compares": False}, {"nodes": 1}], ids=str)
def test_scrubs_go_on_where_nothing_is_compared(how: dict) -> None:
    with readings() as seen:
        story = Story(scrub_s=5, **how)
        story.run(12.0)
    assert {*seen} == {("checksums", reading.BACKGROUND)}
    assert story.uncompared_s(N1) == 0


@slow
def test_the_wait_for_a_first_agreement_outlasts_scrubs_and_restarts() -> None:
    story = Story(scrub_s=10)
    story.kill(N3)
    story.run(25.0)
    story.kill(N1)
    story.restart(N1)
    story.run(3.0)
    assert story.uncompared_s(N1) > 25
    story.restart(N3)
    story.run_until(lambda: not any(map(story.uncompared_s, (N1, N2))), 30.0, "the end of the wait")
    assert story.agreed_s(N1)


@slow
def test_a_period_reads_each_tablet_once_whatever_restarts_and_leads() -> None:
    with readings() as seen:
        story = Story(scrub_s=60)
        story.run(65.0)
        story.kill(*ALL)
        story.restart(*ALL)
        story.lead(N2)
        story.run(60.0)
    assert seen == [("digest", reading.BACKGROUND)] * 2 * 2 * len(ALL)


@slow
def test_a_long_comparison_outlasts_its_leader_writes_and_a_cut_log() -> None:
    with readings(background_s=35.0):
        story = Story(scrub_s=30)
        story.run_until(lambda: story.runs, 100.0, "a comparison")
        story.run(1.0)
        story.lead(N2)
        story.process(N2).node.integrity.scheduler.sweep = lambda: None
        story.fill(N2, 5)
        for replica in map(story.replica, ALL):
            replica.core.compact(min(replica.machine.flush()(), replica.core.durable_commit))
        story.run_until(lambda: all(map(story.agreed_s, ALL)), 110.0, "the agreement")
        assert len(story.runs) == 1


@slow
def test_a_mismatch_overtakes_a_long_comparison_whose_result_then_ends_no_dispute() -> None:
    with readings(background_s=25.0), patch.object(Repair, "sweep", lambda _: None):
        story = Story(scrub_s=30)
        story.run_until(lambda: story.runs, 100.0, "a comparison")
        story.run(1.0)
        story.kill(N2)
        story.falsify(N3, shows_in_hash=True)
        story.run_until(lambda: story.replica(N3).is_disputed, 10.0, "the dispute")
        story.process(N1).node.integrity.scheduler.sweep = lambda: None
        story.run(80.0)
        assert story.replica(N3).is_disputed, "an old result has ended the dispute"


@slow
@pytest.mark.parametrize("is_full", [False, True])
def test_a_replica_that_was_left_out_is_compared_later(is_full: bool) -> None:
    story = Story(scrub_s=20)
    story.falsify(N3)
    leave_free(story.cluster, N3, 1 << 20) if is_full else story.kill(N3)
    story.run(25.0)
    assert story.runs
    assert (story.agreed_s(N1), story.rebuilt()) == (None, [])
    leave_free(story.cluster, N3, 1 << 40) if is_full else story.restart(N3)
    story.run(40.0)
    assert story.rebuilt() == [N3]


@slow
@pytest.mark.parametrize(
    ("wrong", "is_newer", "avoids", "chosen"),
    [(N1, False, False, N2), (N2, False, False, N1), (N1, True, False, N1), (N1, True, True, N2)],
)
def test_a_recovery_avoids_a_wrong_copy_or_warns(wrong, is_newer, avoids, chosen) -> None:
    def step(name: str) -> dict:
        body = {"step": name, "dead": dead, "revision": 1 << 40, "avoid_wrong": avoids}
        # Like kvctl, allow for two elections in a row, which may outlast the default timeout.
        pending = story.send(
            N2, "POST", "/v1/cluster/recover", msgspec.json.encode(body), {"KV-Timeout": "30s"}
        )
        story.run_until(lambda: pending.is_done, 31.0, name)
        assert pending.status == 200, pending.response
        return msgspec.json.decode(pending.response.body)

    story, dead = Story(nodes=5, scrub_s=5), ["n3", "n4", "n5"]
    story.lead(N3)
    with patch.object(Repair, "sweep", lambda _: None):
        story.falsify(wrong)
        story.run_until(lambda: story.replica(wrong).is_wrong, 10.0, "the verdict")
        if is_newer:
            story.part(N2)
        story.put(N3, "late", "1")
        story.run(0.5)
        story.kill(*dead)
    story.mend()
    story.run(5.0)
    row = step("plan")["shards"][-1]
    assert (row["node"], "wrong" in row) == (chosen, chosen == wrong)
    for name in ("take", "settle", "open"):
        step(name)
    story.run(20.0)
    for node in (N1, N2):
        assert story.value(node, "cold", "stale") == (WRONG if chosen == wrong else RIGHT).decode()
        assert story.get(node, "late").status == (404 if avoids else 200)
