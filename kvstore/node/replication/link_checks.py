"""Decides from the peers' heartbeats whether the links to them work."""

from collections.abc import Callable
from typing import Final

from kvstore.node.replication.heartbeats import NodeHeartbeats
from kvstore.node.replication.host import Host
from kvstore.node.replication.stuck_leaders import step_down_if_stuck
from kvstore.types import META_SHARD

RETRY_S: Final = 0.1


def check_links(host: Host, heartbeats: NodeHeartbeats) -> None:
    """Called on each tick."""
    settings = host.settings
    if host.ticks.count % settings.link_check_ticks == 0:
        # Allow two intervals, because a reply travels with the peer's next heartbeat, and one may be lost.
        ticks = 2 * max(settings.link_check_ticks, settings.heartbeat_ticks * settings.distant_heartbeats)
        host.lanes.check({*heartbeats.reached_within(ticks * settings.tick_s)})
        step_down_if_stuck(host)


def when_meta_can_answer(host: Host, heartbeats: NodeHeartbeats, go_on: Callable[[], None]) -> None:
    """Call `go_on` unless the node stops. A node without a replica of the meta shard first waits for a
    heartbeat, which shows that a peer's replies can reach it."""
    if host.is_stopped:
        return
    if host.peers and META_SHARD not in host.replicas and not heartbeats.heard_at:
        host.runtime.call_later(RETRY_S, when_meta_can_answer, host, heartbeats, go_on)
    else:
        go_on()
