"""Bugs in noticing broken links and in going around them."""

from __future__ import annotations

from collections.abc import Iterator
from unittest.mock import patch

from msgspec.structs import replace

from kvstore.node.peers.lanes import Lanes
from kvstore.node.peers.relay import Relay
from kvstore.node.replication import stuck_leaders
from kvstore.node.replication.forwarding import Forwarder
from tests.sim.planted.plant import planted

STORIES = "tests/sim/stories/replication/test_broken_links.py::"


@planted(
    0,
    "no node relays calls",
    shown_by=STORIES + "test_calls_in_flight_go_around_a_broken_link[cut]",
    sign="the calls are not served",
)
def calls_never_relayed() -> Iterator[None]:
    with patch.object(Relay, "_pass_on", lambda *_: None):
        yield


@planted(
    0,
    "a write without an identity is sent again through a relay",
    shown_by=STORIES + "test_a_write_without_an_identity_is_not_sent_again",
    sign="the write was sent twice",
)
def every_write_resent_after_loss() -> Iterator[None]:
    on_loss = Forwarder.on_loss

    def resend_all(self, node):
        for forward in self._forwards.values():
            forward.call.identified = True
        on_loss(self, node)

    with patch.object(Forwarder, "on_loss", resend_all):
        yield


@planted(
    0,
    "a silent connection is kept",
    shown_by=STORIES + "test_silent_connections_are_dialled_again",
    sign="the connections stay silent",
)
def lanes_never_redialled() -> Iterator[None]:
    with patch.object(Lanes, "_redial", lambda *_: None):
        yield


@planted(
    0,
    "only whole frames count as the progress of a lane",
    shown_by=STORIES + "test_a_thin_link_is_not_dialled_again",
    sign="a thin link is taken for a dead one",
)
def thin_lanes_redialled() -> Iterator[None]:
    on_report = Lanes.on_report

    def without_bytes(self, node, report, relay=None):
        on_report(self, node, replace(report, byte_counts=(0, 0, 0)), relay)

    with patch.object(Lanes, "on_report", without_bytes):
        yield


@planted(
    0,
    "a leader stays although its entries reach no majority",
    shown_by=STORIES + "test_a_leader_whose_entries_are_lost_steps_down",
    sign="the stuck leader is replaced",
)
def stuck_leader_stays() -> Iterator[None]:
    with patch.object(stuck_leaders, "is_stuck", lambda *_: False):
        yield
