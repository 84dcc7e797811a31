"""The settings that must be equal on all seeds (the nodes in cluster.yaml) before they found a cluster."""

import hashlib
from collections.abc import Mapping
from typing import Any

import msgspec

from kvstore.base.config.settings import Config


def agreed_facts(config: Config) -> dict[str, Any]:
    """Return the settings that all seeds must share, by path. These are the members, the placement of shards,
    and every setting on which a replicated decision or a guarantee to another node depends.

    Addresses are left out, because each node announces its own and they may change."""
    facts = config.single_values()
    for node in sorted(config.nodes, key=lambda each: each.id):
        facts[f"nodes.{node.id}"] = {"host": node.host, "zone": node.zone, "weight": node.weight}
    facts["timeouts.election_ms_min"] = config.timeouts.election_ms_min
    facts["timeouts.lease_ms"] = config.timeouts.lease_ms
    for section in ("history", "sessions"):
        for name, value in msgspec.structs.asdict(getattr(config, section)).items():
            facts[f"{section}.{name}"] = value
    if not config.history.bytes:
        # Releases before 0.5 lack this setting, and must get the same hash.
        del facts["history.bytes"]
    return facts


def as_text(facts: Mapping[str, Any]) -> dict[str, str]:
    """The facts in the text form in which nodes send, store and compare them."""
    return {
        name: value if isinstance(value, str) else msgspec.json.encode(value, order="deterministic").decode()
        for name, value in facts.items()
    }


def config_hash(config: Config) -> bytes:
    """Return a 16-byte hash of `agreed_facts`. Nodes of different releases compare it, so the way it is
    computed must never change."""
    return hashlib.sha256(msgspec.json.encode(agreed_facts(config), order="deterministic")).digest()[:16]
