"""Which of a node's ports other machines can reach, and what protects them."""

from ipaddress import ip_address
from typing import Final

from kvstore.base.config.addresses import split_address
from kvstore.base.config.settings import Config, NodeConfig

PORTS: Final = ("client", "peer", "resp", "etcd")
OPT_OUT: Final = "KVSTORE_INSECURE=true (the setting `insecure`)"


def exposed_ports(node: NodeConfig) -> list[str]:
    """The node's ports that listen beyond loopback. Names are not resolved: only `localhost` is loopback."""
    addresses = {port: address for port in PORTS if (address := getattr(node, port))}
    return [port for port, each in addresses.items() if not _is_loopback(node.bind or split_address(each)[0])]


def plain_ports(config: Config, node: NodeConfig) -> list[str]:
    """The exposed ports that accept connections which nothing encrypts."""
    tls = config.tls
    has_peer_tls = tls.peer is not None and not tls.allow_plain
    has_client_tls = (tls.client is not None and not tls.allow_plain) or config.client_tls_by_proxy
    return [port for port in exposed_ports(node) if not (has_peer_tls if port == "peer" else has_client_tls)]


def needs_authentication(config: Config, node: NodeConfig) -> bool:
    """Whether the node must refuse callers without credentials, whatever the cluster's mode is."""
    return not config.insecure and bool(exposed_ports(node))


def _is_loopback(host: str) -> bool:
    try:
        return ip_address(host).is_loopback
    except ValueError:
        return host.lower() == "localhost"
