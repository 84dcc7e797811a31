"""Bugs in noticing broken links and in going around them."""

from collections.abc import Iterator
from unittest.mock import patch

from msgspec.structs import replace

from kvstore.node.peers.lanes import Lanes
from kvstore.node.peers.relay import Relay
from kvstore.node.replication import stuck_leaders
from kvstore.node.replication.routing.forwarding import Forwarder
from tests.sim.planted.plant import planted
from tests.sim.runs.aim import sick

STORIES = "tests/sim/stories/replication/test_broken_links.py::"


@planted(0, "no node relays calls", aim=sick("broken_pair"), sign="does not serve")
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


@planted(0, "a silent connection is kept", aim=sick("silent_connections"), sign="not ready|does not serve")
def lanes_never_redialled() -> Iterator[None]:
    with patch.object(Lanes, "_redial", lambda *_: None):
        yield


@planted(
    0, "only whole frames count as the progress of a lane", aim=sick("thin_link"), sign="times its backlog"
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
    aim=sick("small_frames"),
    sign="does not serve",
)
def stuck_leader_stays() -> Iterator[None]:
    with patch.object(stuck_leaders, "is_stuck", lambda *_: False):
        yield
