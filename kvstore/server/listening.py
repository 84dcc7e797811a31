"""Opens a node's ports, with the TLS that its settings ask for."""

import asyncio
from collections.abc import Awaitable, Callable
from ipaddress import ip_address
from typing import Final

from kvstore.base.config import Config, NodeConfig, split_address
from kvstore.base.names import is_address
from kvstore.base.tcp.binding import bindable
from kvstore.base.tcp.listener import TlsPort
from kvstore.base.tls.certificates import Certificate
from kvstore.errors import Fatal
from kvstore.node.peers.links import LinkTls
from kvstore.server.certificates import NodeCertificates

PLAIN_PATHS: Final = frozenset({"/livez", "/readyz"})
"""These paths are served without TLS too, for the probes of supervisors and load balancers."""


async def bind(
    row: NodeConfig, setting: str, address: str, listen: Callable[[list[str], int], Awaitable[object]]
) -> None:
    host, port = split_address(address)
    try:
        await listen(await asyncio.to_thread(bindable, row.bind or host), port)
    except OSError as error:
        raise Fatal(f"cannot listen on {setting} address {address}: {error.strerror or error}") from error


def loopback_warnings(row: NodeConfig) -> list[str]:
    """Warns of each name of the node that stands only for loopback addresses on its own machine. Debian and
    Ubuntu write 127.0.1.1 for a machine's name into /etc/hosts. Blocks for the look-ups."""
    found = []
    for host in dict.fromkeys(split_address(each)[0] for each in (row.client, row.peer)):
        if row.bind or is_address(host) or "localhost" in host.lower().split("."):
            continue
        try:
            addresses = bindable(host)
        except OSError:
            continue  # `bind` reports it
        if all(ip_address(each).is_loopback for each in addresses):
            found.append(
                f"{host} stands for {', '.join(addresses)} here, so no other machine can reach it: "
                f"write the machine's real address for {host} into /etc/hosts, or set the node's `bind`"
            )
    return found


def port_tls(config: Config, certificate: Certificate | None, plain_paths: frozenset[str]) -> TlsPort | None:
    return (
        None if certificate is None else TlsPort(certificate.accepting, config.tls.allow_plain, plain_paths)
    )


def link_tls(config: Config, certificates: NodeCertificates) -> LinkTls | None:
    peer = certificates.peer
    return None if peer is None else LinkTls(lambda: peer.shown, config.cluster, config.tls.allow_plain)
