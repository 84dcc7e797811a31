"""Opens a node's ports, with the TLS that its settings ask for."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Final

from kvstore.base.config import Config, NodeConfig, split_address
from kvstore.base.tcp.listener import TlsPort
from kvstore.base.tls.certificates import Certificate
from kvstore.errors import Fatal
from kvstore.node.peers.links import LinkTls
from kvstore.server.certificates import NodeCertificates

PLAIN_PATHS: Final = frozenset({"/livez", "/readyz"})
"""These paths are served without TLS too, for the probes of supervisors and load balancers."""


async def bind(
    row: NodeConfig, setting: str, address: str, listen: Callable[[str, int], Awaitable[object]]
) -> None:
    host, port = split_address(address)
    try:
        await listen(row.bind or host, port)
    except OSError as error:
        raise Fatal(f"cannot listen on {setting} address {address}: {error.strerror or error}") from error


def port_tls(config: Config, certificate: Certificate | None, plain_paths: frozenset[str]) -> TlsPort | None:
    return (
        None if certificate is None else TlsPort(certificate.accepting, config.tls.allow_plain, plain_paths)
    )


def link_tls(config: Config, certificates: NodeCertificates) -> LinkTls | None:
    peer = certificates.peer
    return None if peer is None else LinkTls(lambda: peer.shown, config.cluster, config.tls.allow_plain)
