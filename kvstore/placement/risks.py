"""Finds the zones and machines whose loss would stop a shard."""

from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from typing import Literal, NamedTuple

from kvstore.placement.domains import Domains, minority
from kvstore.placement.ring import Member
from kvstore.types import NodeId, ShardId, shard_name

SHARDS_SHOWN = 5
type Kind = Literal["zone", "machine"]
type Voters = Mapping[ShardId, Collection[NodeId]]


class Risk(NamedTuple):
    """A zone or machine, and the shards that have no majority without it."""

    kind: Kind
    name: str
    shards: list[ShardId]

    def __str__(self) -> str:
        place = f"{self.kind} {self.name}" if self.name else f"the nodes without a {self.kind}"
        shown = ", ".join(str(shard_name(shard)) for shard in self.shards[:SHARDS_SHOWN])
        more = f" and {len(self.shards) - SHARDS_SHOWN} more" if len(self.shards) > SHARDS_SHOWN else ""
        return f"the loss of {place} would stop shard {shown}{more}"


def risks(
    members: Sequence[Member], voters: Voters, replication: int, before: Voters | None = None
) -> list[Risk]:
    """Return the risks, zones first. Those that a shard already had with the voters `before` are left out."""
    found = []
    for kind, domains in watched_domains(members, replication).items():
        stopped: dict[str, list[ShardId]] = {}
        for shard, nodes in sorted(voters.items()):
            for name in _vital(nodes, domains) - _vital((before or {}).get(shard, ()), domains):
                stopped.setdefault(name, []).append(shard)
        found += [Risk(kind, name, shards) for name, shards in sorted(stopped.items())]
    return found


def watched_domains(members: Sequence[Member], replication: int) -> dict[Kind, Domains]:
    """A cluster with one copy, one machine or one zone is not meant to survive its loss."""
    hosts, zones = {each.node: each.host for each in members}, {each.node: each.zone for each in members}
    if replication == 1 or len({*hosts.values()}) < 2:
        return {}
    return {"zone": zones, "machine": hosts} if len({*zones.values()} - {""}) > 1 else {"machine": hosts}


def _vital(voters: Collection[NodeId], domains: Domains) -> set[str]:
    held = Counter(domains[node] for node in voters if node in domains)
    return {name for name, count in held.items() if count > minority(len(voters))}
