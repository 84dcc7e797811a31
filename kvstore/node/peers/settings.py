"""Where the settings of running members differ although they must not: named, and no lease rests on them.

A leader answers lease reads alone as long as a quorum has promised to elect nobody else. How long such a
promise lasts is the `timeouts.election_ms_min` of the node that gives it, so a node counts towards a lease
only once it is known to wait for longer than the lease. Thus the setting can be changed node by node.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping

from kvstore.config import Config, agreed_facts, as_text, config_hash
from kvstore.types import NodeId

log = logging.getLogger(__name__)

ELECTION = "timeouts.election_ms_min"
SECTIONS = ("timeouts.", "history.", "sessions.")
"""Of the facts that all seeds agree on, those that may change later: on all nodes, one after the other."""


class PeerSettings:
    """`vouched` are the nodes that a lease may rest on: at first none but this one."""

    def __init__(self, config: Config, me: NodeId) -> None:
        self.vouched = {me}
        self._me = me
        self._facts = as_text(agreed_facts(config))
        self._hash = config_hash(config)
        self._lease_ms = config.timeouts.lease_ms
        self._hashes: dict[NodeId, bytes] = {}
        self._differences: dict[NodeId, list[str]] = {}

    def hear_hash(self, node: NodeId, theirs: bytes) -> None:
        """What a link begins with. Another hash than before is that of a process that was started anew."""
        if self._hashes.get(node) == theirs:
            return
        self.forget(node)
        self._hashes[node] = theirs
        if theirs == self._hash:
            self.vouched.add(node)

    def forget(self, node: NodeId) -> None:
        """What was heard of it holds no longer."""
        self._hashes.pop(node, None)
        self._differences.pop(node, None)
        self.vouched -= {node} - {self._me}

    def hear_facts(self, node: NodeId, theirs: Mapping[str, str]) -> None:
        """The settings themselves that the hash is of."""
        differences = [
            f"{name} is {theirs.get(name, 'not set')} there and {mine} here"
            for name, mine in self._facts.items()
            if name.startswith(SECTIONS) and theirs.get(name) != mine
        ]
        if differences != self._differences.get(node, []):
            self._differences[node] = differences
            log.warning("settings of node %s: %s", node, "; ".join(differences) or "as here again")
        election_ms = theirs.get(ELECTION, "")
        # As a node's own two settings must relate (`config/checks.py`).
        if election_ms.isdecimal() and self._lease_ms * 10 <= int(election_ms) * 9:
            self.vouched.add(node)
        else:
            self.vouched.discard(node)

    def describe(self) -> str:
        """The differences, for people; empty where there are none."""
        return "; ".join(
            f"{node}: {', '.join(differences)}"
            for node, differences in sorted(self._differences.items())
            if differences
        )
