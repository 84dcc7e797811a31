"""Bugs in which one mechanism relies on a replica that another could have warned it of."""

from collections.abc import Callable, Iterator
from functools import cache
from unittest.mock import patch

from kvstore.node import safety
from kvstore.node.replication.replica import Replica
from kvstore.node.scrub import consistency_checks, scheduler
from kvstore.node.scrub.consistency_checks import ConsistencyChecks
from kvstore.node.scrub.findings import Findings
from kvstore.node.snapshots import contradictions
from kvstore.node.snapshots import host as snapshots
from kvstore.raft.quorum import majority
from kvstore.store.kv import large_values
from kvstore.store.machine import Machine
from tests.sim.planted.plant import planted


def _shown(
    claim: str, story: str, sign: str, file: str = "safety"
) -> Callable[[Callable[[], Iterator[None]]], None]:
    return planted(0, claim, shown_by=f"tests/sim/stories/repair/test_{file}.py::test_{story}", sign=sign)


@_shown(
    "a verdict is only reported",
    "a_wrong_leader_answers_nothing_and_is_rebuilt_and_put_aside",
    "a wrong value is served",
)
def wrong_replica_answers() -> Iterator[None]:
    with patch.object(Replica, "become_wrong", lambda _: None):
        yield


@_shown(
    "a replica that differs gives snapshots",
    "a_wrong_leader_gives_no_snapshot_even_if_the_shard_must_wait",
    "the wrong value was copied",
)
def wrong_replica_gives_snapshots() -> Iterator[None]:
    with patch.object(snapshots, "may_send", lambda replica, *_: replica.is_wrong or replica.damage is None):
        yield


@_shown(
    "a repair only verifies checksums", "nothing_is_dropped_while_no_majority_agrees", "given up uncompared"
)
def repair_without_comparison() -> Iterator[None]:
    def scrub(self, replica, voters, relied) -> str:
        needed = majority(len(voters))
        return self._ask(
            replica,
            consistency_checks._CONVERSION,
            voters,
            lambda found: safety.why_not_trust(found, relied, needed),
        )

    with patch.multiple(ConsistencyChecks, why_not_repair=scrub, _why_not_promote=lambda *_: ""):
        yield


@_shown(
    "a rebuilt replica is promoted uncompared",
    "a_rebuilt_replica_does_not_give_a_wrong_leader_the_majority",
    "has two votes",
)
def promotion_without_comparison() -> Iterator[None]:
    with patch.object(ConsistencyChecks, "_why_not_promote", lambda *_: ""):
        yield


@_shown(
    "the replication is lowered after verifying only checksums",
    "a_lower_replication_does_not_keep_the_wrong_copy",
    "the last copy is wrong",
)
def lowering_without_comparison() -> Iterator[None]:
    run = ConsistencyChecks._run

    def scrub(self, this, replica, *, compares):
        is_lowering = this is self._latest[replica].get(consistency_checks._CHANGE) and this.learner is None
        return run(self, this, replica, compares=compares and not is_lowering)

    with patch.object(ConsistencyChecks, "_run", scrub):
        yield


@_shown("a rebuild always fits", "a_voter_is_given_up_only_when_its_rebuild_fits", "without room")
def vote_given_up_without_room() -> Iterator[None]:
    with patch.object(safety, "why_no_room_to_rebuild", lambda *_: ""):
        yield


@_shown("a conversion begins unscrubbed", "a_conversion_waits_for_a_scrub_and_for_the_repair", "has halted")
def conversion_without_scrub() -> Iterator[None]:
    with patch.object(ConsistencyChecks, "why_not_convert", lambda *_: ""):
        yield


@_shown("leaders ignore known damage", "history_is_not_compacted_over_known_damage", "work was proposed")
def background_work_over_damage() -> Iterator[None]:
    with (
        patch.object(Replica, "knows_of_damage", False),
        patch.object(safety, "why_not_convert", lambda *_: ""),
    ):
        yield


@_shown("a tablet's growth is noticed only after a restart", "a_restart_starts_no_conversion", "needless")
def restart_starts_conversion() -> Iterator[None]:
    had_many_keys = cache(lambda machine: machine.key_count >= large_values.MANY_KEYS)

    def needs_separation(machine: Machine) -> bool:
        return large_values.needs_separation(machine.engine, had_many_keys(machine))

    with patch.object(Machine, "needs_separation", needs_separation):
        yield


@_shown(
    "a node may stop although the remaining disks are full",
    "a_node_cannot_stop_if_writes_need_its_disk_but_can_once_they_are_refused",
    "writes would stop",
)
def can_stop_ignores_full_disks() -> Iterator[None]:
    with patch.object(safety, "is_full", lambda *_: True):
        yield


@_shown(
    "hashes that differ are only reported", "a_leader_whose_hash_differs_is_rebuilt", "stays", "scheduler"
)
def mismatch_starts_no_comparison() -> Iterator[None]:
    with patch.object(scheduler.ComparisonScheduler, "_has_mismatch", lambda *_: False):
        yield


@_shown(
    "scrubs compare nothing",
    "a_wrong_value_that_is_never_written_is_found_within_a_period",
    "stays",
    "scheduler",
)
def no_periodic_comparison() -> Iterator[None]:
    with patch.object(scheduler.ComparisonScheduler, "_is_due", lambda *_: False):
        yield


@_shown(
    "comparisons repeat without a pause",
    "hashes_alone_condemn_nothing_and_start_ever_fewer_comparisons",
    "not bounded",
    "scheduler",
)
def comparisons_without_pause() -> Iterator[None]:
    with patch.object(scheduler._Schedule, "allows", lambda *_: True):
        yield


@_shown(
    "a copy is a witness",
    "a_copy_of_a_wrong_leader_outvotes_nobody_and_the_operator_decides",
    "is condemned",
    "witnesses",
)
def copy_outvotes_the_right_replica() -> Iterator[None]:
    with patch.object(Findings, "is_unconfirmed", lambda *_: False):
        yield


@_shown(
    "a snapshot may overwrite any disputed voter",
    "the_last_replica_of_a_side_is_overwritten_only_after_the_decision",
    "is overwritten",
    "witnesses",
)
def snapshots_end_a_dispute() -> Iterator[None]:
    with patch.object(safety, "spares", list):
        yield


@_shown(
    "a disputed follower may answer linearizable reads",
    "a_disputed_follower_answers_no_linearizable_read_on_any_port",
    "two answers",
    "reads_in_dispute",
)
def both_sides_of_a_dispute_answer() -> Iterator[None]:
    with patch.object(Replica, "leaves_reads_to_leader", False):
        yield


@_shown(
    "a snapshot is not compared with the tablet that it replaces",
    "snapshots_that_replace_all_right_values_are_noticed_until_the_old_tablets_are_dropped",
    "goes unnoticed",
    "witnesses",
)
def replaced_tablet_is_not_read() -> Iterator[None]:
    with patch.object(contradictions, "_heads", lambda engine: iter(())):
        yield
