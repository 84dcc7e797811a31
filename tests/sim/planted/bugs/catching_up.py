"""Bugs in how a node that is behind is brought up to date, and in what it is trusted with meanwhile."""

from __future__ import annotations

from collections.abc import Iterator
from unittest.mock import patch

from kvstore.core.raft import Core, progress, replication
from kvstore.core.raft.progress import Progress, ProgressState
from kvstore.node.health import Check, Health
from kvstore.node.meta import stopping
from kvstore.node.replication.lag import Lag
from kvstore.node.snapshots.transfer import Flow
from tests.sim.planted.plant import planted

STORIES = "tests/sim/stories/replication/test_catching_up.py::"
ENTRIES = STORIES + "test_entries_are_sent_once"
SERVES = STORIES + "test_a_node_that_catches_up_is_not_ready_but_serves_through_the_leader"


@planted(0, "a probe is repeated with its entries", shown_by=ENTRIES, sign="times the data")
def probe_repeats_entries() -> Iterator[None]:
    replicate = replication._replicate

    def with_entries(core: Core, peer: Progress) -> bool:
        peer.is_poked &= peer.state is not ProgressState.PROBE
        return replicate(core, peer)

    with patch.object(replication, "_replicate", with_entries):
        yield


@planted(
    0,
    "a chunk that takes a second is requested again",
    shown_by=STORIES + "test_chunks_are_sent_once",
    sign="times the data",
)
def slow_chunk_counts_as_lost() -> Iterator[None]:
    with patch.object(Flow, "is_silent", lambda self, asked_at, now: now - asked_at >= 1):
        yield


@planted(0, "the window for appends does not follow the link", shown_by=SERVES, sign="a write queues")
def window_always_open() -> Iterator[None]:
    with patch.object(progress, "WINDOW_BYTES_MIN", 4 << 20):
        yield


@planted(0, "a node is ready before it has caught up", shown_by=ENTRIES, sign="ready without the data")
def ready_while_behind() -> Iterator[None]:
    with patch.object(Health, "_caught_up", lambda self: Check("caught_up", True)):
        yield


@planted(0, "a follower that lags keeps its reads", shown_by=SERVES, sign="a read waits")
def lag_not_noticed() -> Iterator[None]:
    with patch.object(Lag, "on_tick", lambda self, applied, now: None):
        yield


@planted(
    0,
    "leadership is transferred to a follower that lags",
    shown_by=STORIES + "test_a_node_that_lags_is_given_no_leadership",
    sign="wait for a transfer",
)
def transfer_ignores_lag() -> Iterator[None]:
    with patch.object(Core, "keeps_up", lambda self, member: True):
        yield


@planted(
    0,
    "a node may stop although the remaining voters are behind",
    shown_by=STORIES + "test_the_next_node_can_stop_only_when_the_last_has_caught_up",
    sign="stop too early",
)
def stop_counts_every_voter() -> Iterator[None]:
    with patch.object(stopping, "_problem", lambda *_: ""):
        yield
