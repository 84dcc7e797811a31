"""Makes a leader step down if its heartbeats reach a majority but its entries cannot.

Raft's own check of the quorum counts any reply, so it misses links that drop only large packets.
"""

import logging
from collections.abc import Container
from typing import Final

from kvstore.node.replication.host import Host
from kvstore.raft.messages import Configuration
from kvstore.raft.quorum import has_quorum
from kvstore.types import NodeId, node_of

log = logging.getLogger(__name__)

LASTING_CHECKS: Final = 3
"""A link counts as lost once it has been broken for this many checks. That leaves `peers/lanes.py` time to
repair it with a new connection."""


def step_down_if_stuck(host: Host) -> None:
    for replica in list(host.replicas.values()) if host.lanes.broken else ():
        if replica.led_term is not None and is_stuck(host, replica.core.configuration):
            log.warning("shard=%d leader steps down: its links to a majority are broken", replica.shard)
            host.give_way(replica)


def is_stuck(host: Host, configuration: Configuration) -> bool:
    """Whether this node lacks working links to a majority, while another voter has links to a majority that
    does not include this node."""
    lanes = host.lanes
    lost = {node for node in lanes.unlinked if lanes.broken.get(node, LASTING_CHECKS) >= LASTING_CHECKS}
    return not _has_quorum_without(configuration, lost) and any(
        _has_quorum_without(configuration, {host.me, *lanes.unlinked_of(node)})
        for node in map(node_of, configuration.voters)
        if node in lanes.broken
    )


def _has_quorum_without(configuration: Configuration, nodes: Container[NodeId]) -> bool:
    return has_quorum(configuration, [each for each in configuration.members() if node_of(each) not in nodes])
