"""Derives the configurations of a machine's nodes, one for each core, from the machine's single entry in the
list of nodes."""

from typing import Final

from msgspec.structs import replace

from kvstore.base.config.addresses import split_address, with_port
from kvstore.base.config.settings import Config, NodeConfig
from kvstore.types import NodeId, machine_of

PEER_PORTS_OFFSET: Final = 100


def own_addresses(row: NodeConfig, core: int) -> tuple[str, str]:
    """Return the client and the peer address that only the node of this core has. Cores count from 1."""
    # The default range of ports is derived from the client port. So machines that share one IP address get
    # different ranges without setting `core_ports`.
    base = row.core_ports or 17400 + 2 * PEER_PORTS_OFFSET * ((split_address(row.client)[1] - 7401) % 50)
    peer = row.peer if core == 1 else with_port(row.peer, base + PEER_PORTS_OFFSET + core)
    return with_port(row.client, base + core), peer


def config_of_core(config: Config, node: NodeId, core: int) -> Config:
    row = config.node(machine_of(node))
    client, peer = own_addresses(row, core)
    extra = () if core == 1 else (replace(row, id=node, peer=peer),)
    return replace(config, nodes=(*config.nodes, *extra), own_client=client)


def with_cores(config: Config, machine: NodeId, count: int) -> Config:
    rows = (replace(each, cores=count) if each.id == machine else each for each in config.nodes)
    return replace(config, nodes=tuple(rows))
