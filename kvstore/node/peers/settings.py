"""Reports peers whose settings differ from ours, and decides which peers count towards a leader lease.

A leader lease relies on a quorum not voting for another leader. Each voter refrains for its own
`timeouts.election_ms_min`, so a peer counts only once its timeout is known to outlast our lease. This lets an
operator change the setting node by node.
"""

import logging
from collections.abc import Mapping

from kvstore.base.config import Config, agreed_facts, as_text, config_hash
from kvstore.types import NodeId

log = logging.getLogger(__name__)

ELECTION = "timeouts.election_ms_min"
SECTIONS = ("timeouts.", "history.", "sessions.")
"""The settings that should be equal on all nodes, but may be changed by a rolling restart."""


class PeerSettings:
    """What this node knows about its peers' settings. `vouched` holds the nodes whose election timeout is
    known to outlast our leader lease. At first that is only this node."""

    def __init__(self, config: Config, me: NodeId) -> None:
        self.vouched = {me}
        self._me = me
        self._facts = as_text(agreed_facts(config))
        self._hash = config_hash(config)
        self._lease_ms = config.timeouts.lease_ms
        self._hashes: dict[NodeId, bytes] = {}
        self._differences: dict[NodeId, list[str]] = {}

    def hear_hash(self, node: NodeId, theirs: bytes) -> None:
        """Record the hash of a peer's settings, from its Hello. A new hash means that the peer restarted."""
        if self._hashes.get(node) == theirs:
            return
        self.forget(node)
        self._hashes[node] = theirs
        if theirs == self._hash:
            self.vouched.add(node)

    def forget(self, node: NodeId) -> None:
        self._hashes.pop(node, None)
        self._differences.pop(node, None)
        self.vouched -= {node} - {self._me}

    def hear_facts(self, node: NodeId, theirs: Mapping[str, str]) -> None:
        """Compare a peer's settings with ours."""
        differences = [
            f"{name} is {theirs.get(name, 'not set')} there and {mine} here"
            for name, mine in self._facts.items()
            if name.startswith(SECTIONS) and theirs.get(name) != mine
        ]
        if differences != self._differences.get(node, []):
            self._differences[node] = differences
            log.warning("settings of node %s: %s", node, "; ".join(differences) or "as here again")
        election_ms = theirs.get(ELECTION, "")
        # Our leader lease may be at most 90% of the peer's election timeout. `base/config/checks.py` requires
        # the same margin between a node's own two settings.
        if election_ms.isdecimal() and self._lease_ms * 10 <= int(election_ms) * 9:
            self.vouched.add(node)
        else:
            self.vouched.discard(node)

    def describe(self) -> str:
        """A message that lists the differences. Empty if there are none."""
        return "; ".join(
            f"{node}: {', '.join(differences)}"
            for node, differences in sorted(self._differences.items())
            if differences
        )
