"""Bugs in how a node that is behind is brought up to date, and in what it is trusted with meanwhile."""

from collections.abc import Iterator
from unittest.mock import patch

from kvstore.node import safety
from kvstore.node.health import Check
from kvstore.node.moves import transfers
from kvstore.node.parts.readiness import ReplicaReadiness
from kvstore.node.replication.lag import Lag
from kvstore.node.snapshots.transfer import Flow
from kvstore.raft import Core, progress, replication
from kvstore.raft.progress import Progress, ProgressState
from tests.sim.planted.plant import planted
from tests.sim.runs.aim import sick


@planted(0, "a probe is repeated with its entries", aim=sick("thin_link"), sign="times its backlog")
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
    aim=sick("thin_link", keeps_little=True),
    sign="times its backlog",
)
def slow_chunk_counts_as_lost() -> Iterator[None]:
    with patch.object(Flow, "is_silent", lambda self, asked_at, now: now - asked_at >= 1):
        yield


@planted(
    0, "the window for appends does not follow the link", aim=sick("lagging_node"), sign="does not serve"
)
def window_always_open() -> Iterator[None]:
    with patch.object(progress, "WINDOW_BYTES_MIN", 4 << 20):
        yield


@planted(0, "a node is ready before it has caught up", aim=sick("thin_link"), sign="ready before")
def ready_while_behind() -> Iterator[None]:
    with patch.object(ReplicaReadiness, "_caught_up", lambda self: Check("caught_up", True)):
        yield


@planted(0, "a follower that lags keeps its reads", aim=sick("lagging_node"), sign="does not serve")
def lag_not_noticed() -> Iterator[None]:
    with patch.object(Lag, "on_tick", lambda self, applied, now: None):
        yield


@planted(
    0,
    "leadership is transferred to a follower that lags",
    aim=sick("lagging_node"),
    sign="wait for a transfer",
)
def transfer_ignores_lag() -> Iterator[None]:
    with patch.object(Core, "keeps_up", lambda *_: True), patch.object(transfers, "lag_s", lambda *_: 0.0):
        yield


@planted(
    0,
    "a node may stop although the remaining voters are behind",
    aim=sick("rolling_restart"),
    sign="does not serve",
)
def stop_counts_every_voter() -> Iterator[None]:
    with patch.object(safety, "why_not_rely_on", lambda *_: ""):
        yield
