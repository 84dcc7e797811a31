"""The settings that must be equal on all seeds (the nodes in cluster.yaml) before they found a cluster, and
those that should be equal on all nodes."""

import hashlib
from collections.abc import Mapping
from typing import Any

import msgspec

from kvstore.base.config.settings import Config
from kvstore.base.config.writing import by_path

_OF_A_MACHINE = (
    "storage.",
    "snapshot.bytes_per_s",
    "timeouts.disk_",
    "timeouts.founding_s",
    "limits.answers_bytes_max",
    "limits.cache_bytes_max",
    "limits.connections_",
    "limits.peer_outbox_bytes_max",
    "limits.requests_bytes_max",
    "limits.waiting_reads_max",
    "limits.watchers_max",
)
"""Prefixes of the settings that may differ with a machine's memory, disk and network."""
_SHOWN_CHARACTERS = 40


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
    del facts["history.yields"]  # Each leader decides by its own value.
    if not config.history.bytes:
        # Data directories store the hash, and those from before this setting must keep theirs.
        del facts["history.bytes"]
    return facts


def common_settings(config: Config) -> dict[str, str]:
    """Return the settings that should be equal on all nodes, by path, except those left at their defaults.

    They become metrics. Of TLS they always say what is on, but name no file. A long value is hashed."""
    tls = config.tls
    found = {path: value for path, value in by_path(config).items() if not path.startswith(_OF_A_MACHINE)}
    found |= {
        "tls.client": tls.client is not None,
        "tls.client.ca": tls.client is not None and tls.client.ca is not None,
        "tls.peer": tls.peer is not None,
        "tls.allow_plain": tls.allow_plain,
    }
    found |= {path: sorted(value) for path, value in found.items() if isinstance(value, list | tuple)}
    return {
        path: text if len(text) <= _SHOWN_CHARACTERS else f"#{hashlib.sha256(text.encode()).hexdigest()[:8]}"
        for path, text in as_text(found).items()
    }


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
