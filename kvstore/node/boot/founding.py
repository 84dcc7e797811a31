"""Reconciles cluster.yaml with the settings that were fixed when the cluster was founded.

The number of shards, the replication and the founders come from the founding proposal, which every member
stores, and override the file. A different number of shards is refused, because it would misroute keys.
"""

from __future__ import annotations

from collections.abc import Iterator

import msgspec
from msgspec.structs import replace

from kvstore.config import Config, NodeConfig
from kvstore.node.boot.identity import DirectoryIdentity, DirectoryRefused
from kvstore.types import META_SHARD, NodeId
from kvstore.wire.boot_messages import Proposal


def in_force(config: Config, identity: DirectoryIdentity) -> tuple[Config, list[str]]:
    """Return the effective configuration, and a warning for each setting in the file that is overridden.

    Raises:
        DirectoryRefused: the file has a different number of shards, or lacks a founder with unknown address.
    """
    proposal = identity.accepted
    if not identity.is_member or proposal is None:
        return config, []
    shards = sum(plan.shard != META_SHARD for plan in proposal.plan)
    if config.shards != shards:
        raise DirectoryRefused(
            f"{config.file}: shards: expected {shards}, found {config.shards}{config.origin('shards')}: the "
            f"cluster was founded with {shards}, which can never change"
        )
    effective = replace(
        config,
        replication=max(len(plan.voters) for plan in proposal.plan),
        virtual_nodes=int(identity.founded.get("virtual_nodes", config.virtual_nodes)),
        nodes=tuple(_members(config, identity, proposal)),
    )
    return effective, list(_ignored_settings(config, effective))


def _members(config: Config, identity: DirectoryIdentity, proposal: Proposal) -> Iterator[NodeConfig]:
    """Yield the founders: first those in the file, in its order, and then those that the file omits."""
    members = [directory.node for directory in proposal.directories]
    yield from (node for node in config.nodes if node.id in members)
    addresses = {address.node: address for address in identity.addresses}
    for member in members:
        if member in config.node_ids():
            continue
        if member not in addresses:
            raise DirectoryRefused(
                f"{config.file}: nodes: expected {member}, a member of the cluster that this node has not "
                "met yet: name it again, with its addresses"
            )
        labels = msgspec.json.decode(identity.founded.get(_path(member), "{}"))
        yield NodeConfig(id=member, client=addresses[member].client, peer=addresses[member].peer, **labels)


def _ignored_settings(config: Config, effective: Config) -> Iterator[str]:
    for name in ("replication", "virtual_nodes"):
        written, in_use = getattr(config, name), getattr(effective, name)
        if written != in_use:
            yield (
                f"{config.file}: {name}: {written}{config.origin(name)} has no effect: the cluster was "
                f"founded with {in_use}"
            )


def _path(node: NodeId | str) -> str:
    return f"nodes.{node}"
